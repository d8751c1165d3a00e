# Both images from one build: `docker build --target node .` and `docker build --target operator .`
FROM rust:1.95-bookworm AS build
RUN mkdir /empty
WORKDIR /src
COPY . .
# `--build-arg GUIDED=no` compiles the node once and does not run it, as a build under emulation wants. Pipelines then take more CPU.
ARG GUIDED=yes
RUN if [ "$GUIDED" = yes ]; then rustup component add llvm-tools && ci/guided; \
    else cargo build --profile dist --locked --package ringmaster-node --package ringmaster-operator; fi

FROM gcr.io/distroless/cc-debian12:nonroot AS node
COPY --from=build /src/target/dist/ringmaster-node /ringmaster-node
COPY --from=build --chown=65532:65532 /empty /data
USER 65532:65532
ENV RINGMASTER_DIR=/data
EXPOSE 6379
ENTRYPOINT ["/ringmaster-node"]
# A member of a cluster has arguments of its own. e2e/run builds an image with the same defaults.
CMD ["standalone"]

FROM gcr.io/distroless/cc-debian12:nonroot AS operator
COPY --from=build /src/target/dist/ringmaster /ringmaster
USER 65532:65532
ENTRYPOINT ["/ringmaster"]

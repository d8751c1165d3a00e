# Both images from one build: `docker build --target node .` and `docker build --target operator .`
# The compiler runs natively, also for another `--platform`.
FROM --platform=$BUILDPLATFORM rust:1.100-bookworm AS build
ARG TARGETARCH
ARG BUILDARCH
# Any user may write to a new volume. The links let Compose files for Redis and Valkey work unchanged.
RUN mkdir -p /out /node/data /node/usr/local/bin && chown 65532:65532 /node/data && chmod 1777 /node/data && \
    for name in redis-server redis-cli valkey-server valkey-cli; do ln -s /ringmaster-node "/node/usr/local/bin/$name"; done
WORKDIR /src
COPY . .
# `--build-arg GUIDED=yes` optimizes the node with a profile, so that pipelines take less CPU. It takes twice as long, and runs the node.
ARG GUIDED=no
RUN if [ "$GUIDED" != yes ]; then ci/cross "$TARGETARCH" build --profile dist && cp target/*/dist/ringmaster target/*/dist/ringmaster-node /out; \
    elif [ "$TARGETARCH" != "$BUILDARCH" ]; then echo "GUIDED=yes needs a builder of the image's architecture" >&2 && exit 1; \
    else rustup component add llvm-tools && ci/guided && cp target/dist/ringmaster target/dist/ringmaster-node /out; fi

FROM gcr.io/distroless/cc-debian13:nonroot AS node
COPY --from=build /out/ringmaster-node /ringmaster-node
COPY --from=build /node/ /
USER 65532:65532
# As in Redis's image, other containers may connect without a password. Members read neither variable.
ENV RINGMASTER_DIR=/data RINGMASTER_PROTECTED_MODE=false
VOLUME /data
WORKDIR /data
EXPOSE 6379
# Kubernetes ignores this. Loading a large volume may take minutes.
HEALTHCHECK --interval=5s --start-period=10m CMD ["/ringmaster-node", "health"]
ENTRYPOINT ["/ringmaster-node"]
# A member of a cluster has arguments of its own. e2e/run builds an image with the same defaults.
CMD ["standalone"]

FROM gcr.io/distroless/cc-debian13:nonroot AS operator
COPY --from=build /out/ringmaster /ringmaster
USER 65532:65532
ENTRYPOINT ["/ringmaster"]

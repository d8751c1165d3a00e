"""Playgrounds that follow a source, import data, or start empty."""

import json
import pathlib
import tempfile
from collections.abc import Callable, Iterable
from typing import Any

import redis
from playground import Playground
from replacement import until
from servers import Cluster, Endpoint, SentinelGroup, Server

Source = Server | SentinelGroup | Cluster
PATIENCE_S = 60
# Most tests move a server with Redis's defaults into a cache. The tests of these losses accept none.
ACCEPTED = ["Eviction", "Persistence", "Scripts"]


class Target(Endpoint):
    """A playground. Its `port` is known once the playground is up."""

    def __init__(self, playground: Playground, is_cluster: bool, password: str | None) -> None:
        super().__init__(0, is_cluster, password=password)
        self.playground = playground

    def options(self) -> dict[str, Any]:
        self.port = self.playground.port
        return super().options()

    def output(self) -> str:
        return self.playground.output()

    def bridge(self) -> Any:
        """What `playground bridge` prints, or {} while the playground is starting."""
        assert self.playground.process.poll() is None, self.output()
        result = self.playground.attempt("bridge")
        return json.loads(result.stdout) if result.returncode == 0 else {}

    def report(self) -> Any:
        return self.bridge().get("report") or {}

    def until(self, holds: Callable[[], Any], within_s: float = PATIENCE_S) -> Any:
        return until(holds, lambda: f"{self.output()[-4000:]}\n{self.bridge()}", within_s)

    def caught_up(self) -> None:
        def holds() -> bool:
            report = self.report()
            return bool(report.get("phase") == "Following" and report["lagMs"] is not None and not report["problem"])

        self.until(holds)
        self.port = self.playground.port

    def problem(self) -> Any:
        """Waits until the bridge reports a problem, and returns its reason and message."""
        return self.until(lambda: self.report().get("problem"))

    def warnings(self) -> str:
        return "\n".join(self.report()["warnings"])

    def refusal(self, *flags: str) -> Any:
        """What a cut-over prints that must fail."""
        result = self.playground.attempt("cut-over", *flags)
        assert result.returncode == 1, result.stdout + result.stderr
        return result.stdout + result.stderr

    def serving(self) -> None:
        """Waits until every primary answers requests for data."""

        def holds() -> bool:
            try:
                ports = {port for _, port in self.slots()}
                for port in ports:
                    Endpoint(port, **self.login).call("RANDOMKEY")
            except redis.RedisError:
                return False
            return bool(ports)

        self.port = self.playground.port
        self.until(holds)

    def cut_over(self, *flags: str, ignore_clients: bool = True) -> Any:
        """Ignores the source's clients by default, because tests keep connections to it."""
        return self.playground.command("cut-over", *flags, *(["--ignore-clients"] if ignore_clients else []))


class Targets:
    """Starts playgrounds. With `wait=False` a method returns at once, which suits a start that must fail."""

    def __init__(self, start_playground: Callable[..., Any], folder: pathlib.Path) -> None:
        self.start_playground, self.folder = start_playground, folder

    def following(
        self, source: Source, follow: dict[str, Any] | None = None, wait: bool = True, **options: Any
    ) -> Target:
        """`follow` is added to `spec.follow`. `secret` replaces the source's own credentials."""
        secret = options.setdefault("secret", source.secret)
        login = {"secretName": "source"} if secret else {}
        follow = {"url": source.url, "accept": ACCEPTED, **login, **(follow or {})}
        target = self.start(follow=follow, wait=False, **options)
        if wait:
            target.caught_up()
        return target

    def importing(self, path_or_url: pathlib.Path | str, **options: Any) -> Target:
        return self.start("--import", str(path_or_url), **options)

    def start(
        self,
        *arguments: str,
        shards: int = 1,
        cluster_mode: bool | None = None,
        password: str | None = None,
        secret: dict[str, str] | None = None,
        wait: bool = True,
        buckets: Iterable[str] = (),
        **spec: Any,
    ) -> Target:
        """`secret` becomes the Secret `source`. Other keywords are fields of the spec, and `None` leaves one out."""
        is_cluster = shards > 1 if cluster_mode is None else cluster_mode
        defaults = {
            "shards": shards,
            "copies": 1,
            "clusterMode": is_cluster,
            "memory": {"max": "256Mi"},
            "auth": {"generatePassword": False},
            "maintenance": {"lingerSeconds": 2, "repairAfterSeconds": 10},
        }
        documents = [resource("v1", "Secret", "source", stringData=secret)] if secret else []
        if password:
            defaults["auth"] = {"passwordSecret": {"name": "password"}}
            documents.append(resource("v1", "Secret", "password", stringData={"password": password}))
        spec = {field: value for field, value in (defaults | spec).items() if value is not None}
        documents.append(resource("cache.ringmaster.dev/v1alpha1", "CacheCluster", "target", spec=spec))
        for bucket in buckets:
            documents.append(
                resource("cache.ringmaster.dev/v1alpha1", "CacheBucket", bucket, spec={"cluster": "target"})
            )
        with tempfile.NamedTemporaryFile("w", dir=self.folder, suffix=".yaml", delete=False) as manifest:
            manifest.write("\n---\n".join(documents))
        target = Target(self.start_playground("-f", manifest.name, *arguments, wait=False), is_cluster, password)
        if wait:
            target.serving()
        return target


def resource(version: str, kind: str, name: str, **fields: Any) -> str:
    return json.dumps({"apiVersion": version, "kind": kind, "metadata": {"name": name}, **fields})

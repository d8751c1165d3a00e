"""Runs a Prometheus exporter for one scrape."""

import http.client
import pathlib
import re
import socket
import subprocess

from replacement import until


def export(program: pathlib.Path, *options: str) -> dict[str, float]:
    """The samples, by name and labels. The log must have no error."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    words = [str(program), *options, f"--web.listen-address=127.0.0.1:{port}"]
    with subprocess.Popen(words, stderr=subprocess.PIPE, text=True) as exporter:
        try:
            text = until(lambda: exporter.poll() is None and scrape(port), "the exporter does not listen", within_s=60)
        finally:
            exporter.kill()
        _, log = exporter.communicate()
    assert "level=error" not in log.lower(), log
    return {name: float(value) for name, value in re.findall(r"^(\w.*) (\S+)$", text, re.MULTILINE)}


def scrape(port: int) -> str | None:
    """The metrics at a port, once something listens there."""
    connection = http.client.HTTPConnection("127.0.0.1", port)
    try:
        connection.request("GET", "/metrics")
        return connection.getresponse().read().decode()
    except ConnectionRefusedError:
        return None
    finally:
        connection.close()

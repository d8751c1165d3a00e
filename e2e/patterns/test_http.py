"""The code of docs/use/http.md. In its lines for bash, each comment of the form `# → text` says what the line before it prints."""

import os
import re
import subprocess

import pages
import pytest

PAGE = "use/http.md"


@pytest.fixture
def ports(playground, cache):
    # All shards are served once each has taken a write.
    cache.mset_nonatomic({f"http-{number}": number for number in range(20)})
    cache.delete("john", "ann")
    return {6997: playground.ports.http_api}


def test_the_page_s_lines_print_what_it_says(cache, ports):
    lines = pages.code(PAGE, "sh", ports)
    direct = {name: value for name, value in os.environ.items() if "proxy" not in name.lower()}
    printed = subprocess.check_output(["bash", "-euc", lines], env=direct, text=True, timeout=60)
    due = re.findall(r"# → (.*)", lines)
    assert len(due) >= 8 and re.sub(r"\s", "", printed) == re.sub(r"\s", "", "".join(due))
    assert cache.get("top10") is None and 0 < cache.ttl("ann") <= 60


def test_python(cache, ports):
    page = pages.run_python(PAGE, ports=ports)
    assert (page["john"], page["ask"]("GET", "/keys/bob")) == (b"2/23", None)
    assert cache.get("john") == "2/23" and 0 < cache.ttl("john") <= 60
    with pytest.raises(RuntimeError, match="^400"):
        page["ask"]("PUT", "/keys/john?ttl=soon", b"v")


def test_javascript(cache, ports):
    assert pages.run_javascript(PAGE, "", "console.log(JSON.stringify(values))", ports) == ["5/17", None]
    assert cache.get("ann") == "5/17" and 0 < cache.ttl("ann") <= 60

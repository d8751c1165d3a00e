"""The lines of docs/http.md, run by bash and curl. Each comment of the form `# → text` says what the line before it prints."""

import os
import re
import subprocess

from pages import code


def test_the_page_s_lines_print_what_it_says(playground, cache):
    lines = code("http.md", "sh").replace("127.0.0.1:6997", f"127.0.0.1:{playground.port_of('HTTP API')}")
    # All shards are served once each has taken a write.
    cache.mset_nonatomic({f"http-{number}": number for number in range(20)})
    direct = {name: value for name, value in os.environ.items() if "proxy" not in name.lower()}
    printed = subprocess.check_output(["bash", "-euc", lines], env=direct, text=True, timeout=60)
    due = re.findall(r"# → (.*)", lines)
    assert len(due) >= 8 and re.sub(r"\s", "", printed) == re.sub(r"\s", "", "".join(due))
    assert cache.get("top10") is None and 0 < cache.ttl("ann") <= 60

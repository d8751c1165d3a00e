"""A PostgreSQL of its own, from Debian's package, on a socket in a scratch folder."""

import contextlib
import glob
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator


@contextlib.contextmanager
def server() -> Iterator[str]:
    """Yields the string that connects to it."""
    found = glob.glob("/usr/lib/postgresql/*/bin/pg_ctl")
    assert found, "PostgreSQL is missing: e2e/frameworks/run installs it"
    # It refuses to run as root.
    user = "postgres" if os.geteuid() == 0 else None
    with tempfile.TemporaryDirectory(prefix="postgres-", dir="/tmp") as folder:
        if user:
            shutil.chown(folder, user)

        def control(*words: str) -> None:
            subprocess.run([max(found), "--silent", "--pgdata", "data", *words], cwd=folder, user=user, check=True)

        control("init", "-o", "--no-sync --auth=trust --username=postgres --no-locale --encoding=UTF8")
        control("start", "--log", "log", "-o", f"-k {folder} -c listen_addresses= -c fsync=off -N 250")
        try:
            yield f"host={folder} user=postgres"
        finally:
            control("stop", "--mode", "immediate")

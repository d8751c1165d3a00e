"""Checks Cargo's build plans, without compiling anything:

- `cargo test --workspace` reuses all that `cargo build` compiles;
- an edit to the server leaves the controller and the Jobs as they are, and their tests too;
- the images' programs have neither debug assertions, which bring mutations and fixtures, nor Tokio's stoppable clock.
"""

import functools
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

Unit = dict[str, Any]


def plan(*arguments: str) -> list[Unit]:
    """The units that a command would compile. Each gets an `identity`, which is equal if Cargo reuses its output."""
    # The flag is unstable. The variable allows it for this command alone.
    command = ["cargo", *arguments, "--locked", "--unit-graph", "-Zunstable-options"]
    output = subprocess.check_output(command, env={**os.environ, "RUSTC_BOOTSTRAP": "1"})
    units: list[Unit] = json.loads(output)["units"]

    @functools.cache
    def identity(index: int) -> int:
        unit = units[index]
        inputs = sorted(identity(dependency["index"]) for dependency in unit["dependencies"])
        return hash(json.dumps([unit["pkg_id"], unit["target"]["name"], unit["mode"], settings(unit), inputs]))

    return [{**unit, "identity": identity(index)} for index, unit in enumerate(units)]


def settings(unit: Unit) -> list[object]:
    return [unit["features"], {**unit["profile"], "name": None}]


def compiled_twice(built: list[Unit], tested: list[Unit]) -> Iterator[str]:
    """Names only the units that cause it, and not all those that depend on them."""
    reused = {unit["identity"] for unit in tested}
    for unit in built:
        inputs = (built[dependency["index"]] for dependency in unit["dependencies"])
        if unit["identity"] not in reused and all(it["identity"] in reused for it in inputs):
            others = [it for it in tested if it["pkg_id"] == unit["pkg_id"]]
            added = sorted({feature for it in others for feature in it["features"]} - set(unit["features"]))
            cause = f"the features {added}: add them to verify/testkit" if added else "another profile or dependency"
            yield f"the tests compile {unit['pkg_id']} again, with {cause}"


def rebuilt_with_the_server(tested: list[Unit]) -> Iterator[str]:
    @functools.cache
    def needs_server(index: int) -> bool:
        unit = tested[index]
        inputs = (dependency["index"] for dependency in unit["dependencies"])
        return bool(unit["target"]["name"] == "ringmaster_server") or any(map(needs_server, inputs))

    for index, unit in enumerate(tested):
        if unit["target"]["name"] in ("ringmaster_controller", "ringmaster_jobs") and needs_server(index):
            yield f"{unit['target']['name']} depends on node/server"


def shipped_test_code(shipped: list[Unit]) -> Iterator[str]:
    for unit in shipped:
        if unit["profile"]["debug_assertions"] or "test-util" in unit["features"]:
            yield f"the images would have test code of {unit['pkg_id']}"


def main() -> None:
    tested = plan("test", "--workspace")
    shipped = plan("build", "--profile", "dist", "--package", "ringmaster-node", "--package", "ringmaster-operator")
    problems = {*compiled_twice(plan("build"), tested), *rebuilt_with_the_server(tested), *shipped_test_code(shipped)}
    sys.exit("\n".join(sorted(problems)) or None)


if __name__ == "__main__":
    main()

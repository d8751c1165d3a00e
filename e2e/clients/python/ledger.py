"""ledger-python replaces itself with the ledger, and has it use driver.py. See ../README.md for its flags and its output."""

import os
import sys

here = os.path.dirname(os.path.abspath(__file__))
ledger = f"{here}/../bin/ledger"
flags = ["--writer=python", "--rate=150", "--workers=4", *sys.argv[1:]]
os.execv(ledger, [ledger, *flags, "--", sys.executable, f"{here}/driver.py"])

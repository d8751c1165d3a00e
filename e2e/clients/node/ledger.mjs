// ledger-node replaces itself with the ledger, and has it use ./driver.mjs. See ../README.md for its flags and its output.
const ledger = `${import.meta.dirname}/../bin/ledger`;
const flags = ["--writer=node", "--rate=300", "--workers=8", ...process.argv.slice(2)];
process.execve(ledger, [ledger, ...flags, "--", process.execPath, `${import.meta.dirname}/driver.mjs`], process.env);

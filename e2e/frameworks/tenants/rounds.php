<?php
// The main loop of the PHP applications. test_tenants.py describes their input and output.

define('TENANT', getenv('CACHE_USERNAME'));

// After an `echo`, PHP would refuse to start a session.
function say(string $line): void
{
    fwrite(STDOUT, "$line\n");
}

function sayError(Throwable $error): void
{
    say('error ' . $error::class . ": {$error->getMessage()}");
}

function expect(mixed $found, mixed $expected): void
{
    if ($found !== $expected) {
        say('wrong ' . json_encode($found) . ' is not ' . json_encode($expected));
    }
}

function repeat(callable $round): never
{
    for ($number = 1;; $number++) {
        try {
            $round($number);
            say("ok $number");
        } catch (Throwable $error) {
            sayError($error);
        }
        usleep(100_000);
    }
}

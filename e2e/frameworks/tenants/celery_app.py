"""A Celery task, for `celery worker`. As a program, it enqueues the task and waits for some of the results."""

import celery
from celery.result import AsyncResult
from rounds import TENANT, URI, expect, repeat, say

app = celery.Celery("celery_app", broker=URI, backend=URI)


@app.task(name="note")
def note(tenant: str, number: int) -> str:
    say(f"done {tenant} {number}")
    return TENANT


def wait_for(result: AsyncResult) -> object:
    """Waits as docs/use/clients.md advises, and reports a result that was stored but not announced to this client."""
    while True:
        try:
            return result.get(timeout=5)
        except celery.exceptions.TimeoutError:
            if result.ready():
                say(f"missed {result.id}")


def one_round(number: int) -> None:
    result = note.apply_async((TENANT, number), countdown=2 if number % 5 == 0 else None)
    say(f"enqueued {TENANT} {number}")
    if number % 5 == 1:
        expect(wait_for(result), TENANT)


if __name__ == "__main__":
    repeat(one_round)

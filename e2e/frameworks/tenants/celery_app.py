"""A Celery task, for `celery worker`. As a program, it enqueues the task and waits for some of the results."""

import celery
from rounds import TENANT, URI, expect, repeat, say

app = celery.Celery("celery_app", broker=URI, backend=URI)


@app.task(name="note")
def note(tenant: str, number: int) -> str:
    say(f"done {tenant} {number}")
    return TENANT


def one_round(number: int) -> None:
    result = note.apply_async((TENANT, number), countdown=2 if number % 5 == 0 else None)
    say(f"enqueued {TENANT} {number}")
    if number % 5 == 1:
        expect(result.get(), TENANT)


if __name__ == "__main__":
    repeat(one_round)

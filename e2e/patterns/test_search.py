"""docs/use/search.md: its semantic cache."""

import pages
import redis
from replacement import HERE, ready_ports, until

VECTORS = {"How tall is Everest?": [1, 0, 0], "What is Everest's height?": [1, 0.1, 0], "Who wrote Emma?": [0, 1, 0]}


def test_a_similar_question_gets_the_cached_answer(start_playground):
    playground = start_playground("-f", str(HERE / "standalone.yaml"))
    until(lambda: len(ready_ports(playground)) == 2, lambda: playground.command("status"))
    client = redis.Redis("127.0.0.1", playground.port)
    pages.run_python("use/search.md", client)
    # An application that starts again finds its index.
    names = pages.run_python("use/search.md", client)
    names["embed"] = lambda question: VECTORS[question] + [0] * 381
    names["ask_model"] = lambda question: f"answer to {question}"
    answers = [names["answer"](question).removeprefix("answer to ") for question in VECTORS]
    assert answers == ["How tall is Everest?", "How tall is Everest?", "Who wrote Emma?"]

"""Owns what a writer remembers of its keys, and the judgement on what it reads."""

from record import Record


class Counter:
    """A key that is only ever incremented."""

    def __init__(self) -> None:
        # The value that was last answered, and the INCRs of unknown effect that no answer has shown since.
        self.floor, self.slack = 0, 0
        # How often the client sent an INCR again by itself, of which no answer has shown the effect since.
        self.repeats = 0

    def judge(self, record: Record, op: str, key: str, value: int) -> None:
        least = self.floor + 1 if op == "INCR" else self.floor
        expected = f"{least}..{least + self.slack}" if self.slack else str(least)
        if value < least:
            record.wrong("lost", op, key, expected, str(value))
        elif value > least + self.slack + self.repeats:
            record.wrong("doubled", op, key, expected, str(value))
            self.slack = self.repeats = 0
        elif value > least + self.slack:
            record.wrong("repeated", op, key, expected, str(value))
            self.repeats -= value - least - self.slack
            self.slack = 0
        else:
            self.slack -= value - least
        self.floor = value


class Register:
    """A thing that is set: a key, a field, a member. None stands for absent."""

    def __init__(self, name: str, value: str | None = None) -> None:
        self.name, self.value = name, value
        # Values whose writing ended unknown. They stay possible: a request may lie in a dead connection's buffer and
        # take effect later than the next one.
        self.maybe: list[str] = []

    def compare(self, record: Record, op: str, key: str, found: str | None) -> None:
        if found != self.value and found not in self.maybe:
            record.wrong("lost", op, f"{key} {self.name}", self.value or "(absent)", found or "(absent)")

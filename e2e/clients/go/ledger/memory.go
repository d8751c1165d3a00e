package ledger

import (
	"slices"
	"strconv"
	"strings"
)

// counter remembers a key that is only ever incremented.
type counter struct {
	key string
	// floor is the value that was last answered.
	floor int64
	// slack counts INCRs of unknown effect that no answer has shown since.
	slack int64
	// repeats counts how often the client sent one again by itself, of which no answer has shown the effect since.
	repeats int64
}

// incremented notes how an INCR ended, and judges its reply.
func (c *counter) incremented(record *Record, reply Reply) {
	if reply.IsUnknown {
		c.slack++
		c.repeats += max(0, reply.Unanswered-1)
		return
	}
	c.repeats += reply.Unanswered
	if reply.isAcknowledged() {
		c.judge(record, "INCR", c.floor+1, reply.Value)
	}
}

func (c *counter) judge(record *Record, op string, least int64, found string) {
	value := number(record, op, c.key, found)
	expected := strconv.FormatInt(least, 10)
	if c.slack > 0 {
		expected += ".." + strconv.FormatInt(least+c.slack, 10)
	}
	switch {
	case value < least:
		record.Wrong("lost", op, c.key, expected, found)
	case value > least+c.slack+c.repeats:
		record.Wrong("doubled", op, c.key, expected, found)
		c.slack, c.repeats = 0, 0
	case value > least+c.slack:
		record.Wrong("repeated", op, c.key, expected, found)
		c.slack, c.repeats = 0, c.repeats-(value-least-c.slack)
	default:
		c.slack -= value - least
	}
	c.floor = value
}

// number parses the value of a counter or a note. An absent key counts as 0.
func number(record *Record, op, key, found string) int64 {
	value, err := strconv.ParseInt(found, 10, 64)
	if err != nil && found != absent {
		record.Wrong("lost", op, key, "(a number)", found)
	}
	return value
}

// register remembers a thing that is set: a key, a field, a member.
type register struct {
	// read is the command that reads it.
	read []string
	// value was acknowledged last.
	value string
	// maybe are values whose writing ended unknown. They stay possible: a request may lie in a dead connection's
	// buffer and take effect later than the next one.
	maybe []string
}

func newRegister(read ...string) *register { return &register{read: read, value: absent} }

func (r *register) key() string { return r.read[1] }

// wrote notes how a write ended.
func (r *register) wrote(value string, reply Reply) {
	switch {
	case reply.isAcknowledged():
		r.value = value
	case reply.IsUnknown:
		r.maybe = append(r.maybe, value)
	}
}

func (r *register) judge(record *Record, op, found string) {
	if found != r.value && !slices.Contains(r.maybe, found) {
		record.Wrong("lost", op, strings.Join(r.read[1:], " "), r.value, found)
	}
}

package ledger

import "time"

// Driver sends commands with one client library, and reports how they ended. It judges nothing.
type Driver interface {
	// Do sends a command for a worker. Workers call it concurrently, each with one command in flight.
	Do(worker int, command ...string) Reply
	Close() error
}

// pipeliner is a Driver that can also write keys of one slot in a pipeline, and read them with MGET.
type pipeliner interface {
	setAll(keys, values []string) []Reply
}

// absent stands for a nil reply. No worker writes this value.
const absent = "(absent)"

// Reply is the outcome of a command, after all of the library's retries.
type Reply struct {
	// Value is the reply as text. MGET has Values instead.
	Value  string   `json:"value"`
	Values []string `json:"-"`
	// Error is empty if the command was acknowledged.
	Error string `json:"error"`
	// IsUnknown says that a failed command may have had its effect.
	IsUnknown bool `json:"unknown"`
	// Unanswered counts the attempts that got no reply. Each of them may have had its effect.
	Unanswered int64 `json:"unanswered"`
	// Attempts describes all attempts, if one was unanswered and the driver knows the details.
	Attempts string `json:"-"`
	// Began and Ended are readings of a monotonic clock, taken right around the library's call.
	Began time.Duration `json:"began_ns"`
	Ended time.Duration `json:"ended_ns"`
}

func (r Reply) isAcknowledged() bool { return r.Error == "" }

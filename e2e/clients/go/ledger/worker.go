// Package ledger owns one writer's work and its memory of what was acknowledged: what it writes, what every answer must
// be, and the reading back of everything at the end. In: a Driver. Out: a Record.
package ledger

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
)

const (
	// keptKeys is how many fresh keys a worker keeps; older ones are compared and deleted.
	keptKeys = 100
	// droppedKeys is how many deleted keys a worker remembers, to see that they stay deleted.
	droppedKeys = 5000
	// elements is how many fields and members a worker's hash and sorted set have.
	elements = 32
	// batchKeys is how many fresh keys are written in one pipeline.
	batchKeys = 16
	// keptBatches is how many batches a worker keeps; older ones are compared and deleted.
	keptBatches = 10
	// writesPerCycle is what a cycle without a batch writes once it deletes as much as it makes: six writes and two deletions.
	writesPerCycle = 8
	// verifyFor is how long the reading back may last.
	verifyFor = 60 * time.Second
)

// Writers are all programs whose workers of these numbers leave notes of what was acknowledged.
var (
	Writers        = []string{"go", "node", "python"}
	workersOfNotes = 2
)

// Worker owns keys that nobody else writes, and has one request under way at a time.
type Worker struct {
	// inStep is held during each step of a cycle, so that the driver changes only between steps.
	inStep sync.Mutex
	driver Driver
	record *Record
	prefix string
	number int

	serial  int
	counter counter
	// counted is when the last INCR was acknowledged, by the driver's clock.
	counted  time.Duration
	fresh    []*register
	dropped  []*register
	batches  [][]*register
	fields   [elements]*register
	members  [elements]*register
	position int
}

func NewWorker(driver Driver, record *Record, prefix string, number int) *Worker {
	w := &Worker{driver: driver, record: record, prefix: prefix, number: number}
	w.counter.key = w.key("counter")
	for n := range elements {
		w.fields[n] = newRegister("HGET", w.key("hash"), "field-"+strconv.Itoa(n))
		w.members[n] = newRegister("ZSCORE", w.key("zset"), "member-"+strconv.Itoa(n))
	}
	return w
}

// Run writes at the given pace until ctx is done.
func (w *Worker) Run(ctx context.Context, writesPerSecond float64) {
	steps, writes := w.cycle()
	period := time.Duration(float64(time.Second) * float64(writes) / writesPerSecond)
	next := time.Now().Add(time.Duration(rand.Float64() * float64(period)))
	for {
		select {
		case <-ctx.Done():
		case <-time.After(time.Until(next)):
		}
		for _, step := range steps {
			if ctx.Err() != nil {
				return
			}
			w.inStep.Lock()
			step()
			w.inStep.Unlock()
		}
		next = next.Add(period)
		if late := time.Now(); next.Before(late) {
			next = late
		}
	}
}

// Move gives a running worker another driver of the same kind. It returns when the worker no longer uses the old one.
func (w *Worker) Move(driver Driver) {
	w.inStep.Lock()
	defer w.inStep.Unlock()
	w.driver = driver
}

// cycle returns the steps that a worker repeats, and the number of their writes.
func (w *Worker) cycle() (steps []func(), writes int) {
	steps = []func(){
		w.increment, w.setFresh, w.setField, w.increment, w.setFresh, w.setMember, w.readOwn, w.leaveNote, w.readOthers,
		w.dropOld,
	}
	w.inStep.Lock()
	defer w.inStep.Unlock()
	if _, hasPipelines := w.driver.(pipeliner); hasPipelines {
		return append(steps, w.setBatch, w.dropBatch), writesPerCycle + batchKeys + 1
	}
	return steps, writesPerCycle
}

func (w *Worker) increment() {
	reply := w.write("INCR", w.counter.key)
	w.record.sawAttempts(reply)
	w.counter.incremented(w.record, reply)
	if !reply.isAcknowledged() {
		return
	}
	if w.counted != 0 {
		w.record.Gap(reply.Ended - w.counted)
	}
	w.counted = reply.Ended
}

func (w *Worker) setFresh() {
	fresh := newRegister("GET", w.key("fresh-"+strconv.Itoa(w.serial)))
	value := w.unique()
	fresh.wrote(value, w.write("SET", fresh.key(), value))
	w.fresh = append(w.fresh, fresh)
}

func (w *Worker) setField() {
	field := w.fields[w.position%elements]
	w.compare(field)
	value := w.unique()
	field.wrote(value, w.write("HSET", field.key(), field.read[2], value))
}

func (w *Worker) setMember() {
	member := w.members[w.position%elements]
	w.position++
	w.compare(member)
	w.serial++
	score := strconv.Itoa(w.serial)
	member.wrote(score, w.write("ZADD", member.key(), score, member.read[2]))
}

func (w *Worker) readOwn() {
	if len(w.fresh) > 0 {
		w.compare(w.fresh[rand.IntN(len(w.fresh))])
	}
}

func (w *Worker) dropOld() {
	for len(w.fresh) > keptKeys {
		old := w.fresh[0]
		w.fresh = w.fresh[1:]
		w.compare(old)
		w.drop(old)
	}
}

// setBatch writes fresh keys of one slot in one pipeline, as a bulk writer does.
func (w *Worker) setBatch() {
	slot := fmt.Sprintf("batch-{%s-%d-%d}", w.record.writer, w.number, w.serial)
	batch := make([]*register, batchKeys)
	values := make([]string, batchKeys)
	for n := range batch {
		batch[n] = newRegister("GET", w.key(fmt.Sprintf("%s-%d", slot, n)))
		values[n] = w.unique()
	}
	for n, reply := range w.driver.(pipeliner).setAll(keysOf(batch), values) {
		batch[n].wrote(values[n], w.count("SET", batch[n].key(), true, reply))
	}
	w.batches = append(w.batches, batch)
}

func (w *Worker) dropBatch() {
	if len(w.batches) <= keptBatches {
		return
	}
	old := w.batches[0]
	w.batches = w.batches[1:]
	for n, found := range w.read(append([]string{"MGET"}, keysOf(old)...)...).Values {
		old[n].judge(w.record, "MGET", found)
	}
	w.drop(old...)
}

// drop deletes keys with one DEL. If their state was known, it judges the reply and remembers the first as deleted.
func (w *Worker) drop(old ...*register) {
	keys := keysOf(old)
	reply := w.write(append([]string{"DEL"}, keys...)...)
	if !reply.isAcknowledged() || slices.ContainsFunc(old, func(r *register) bool { return len(r.maybe) > 0 }) {
		return
	}
	w.dropped = append(w.dropped, newRegister("GET", keys[0]))
	w.dropped = w.dropped[max(0, len(w.dropped)-droppedKeys):]
	if slices.ContainsFunc(old, func(r *register) bool { return r.value == absent }) {
		return
	}
	w.record.sawAttempts(reply)
	switch expected := strconv.Itoa(len(keys)); {
	case reply.Value == "0" && reply.Unanswered > 0:
		w.record.Wrong("repeated", "DEL", keys[0], expected, reply.Value)
	case reply.Value != expected:
		w.record.Wrong("lost", "DEL", keys[0], expected, reply.Value)
	}
}

// leaveNote tells the other writers the counter's acknowledged value. It only grows, so they can check it at any time.
func (w *Worker) leaveNote() {
	if w.number < workersOfNotes {
		w.write("SET", w.key("note"), strconv.FormatInt(w.counter.floor, 10))
	}
}

func (w *Worker) readOthers() {
	worker := fmt.Sprintf("%s:%s:%d", w.prefix, Writers[rand.IntN(len(Writers))], rand.IntN(workersOfNotes))
	note, _ := w.readNumber(worker + ":note")
	if note == 0 {
		return
	}
	key := worker + ":counter"
	if found, wasRead := w.readNumber(key); wasRead && found < note {
		w.record.Wrong("lost", "GET", key, fmt.Sprintf("%d..", note), strconv.FormatInt(found, 10))
	}
}

// Verify reads back everything that was acknowledged.
func (w *Worker) Verify() {
	deadline := time.Now().Add(verifyFor)
	if w.counter.floor > 0 || w.counter.slack > 0 {
		if found, wasRead := w.readBack(deadline, "GET", w.counter.key); wasRead {
			w.counter.judge(w.record, "GET", w.counter.floor, found)
		}
	}
	written := slices.Concat(w.fresh, slices.Concat(w.batches...), w.fields[:], w.members[:])
	written = slices.DeleteFunc(written, func(r *register) bool { return r.value == absent })
	for _, register := range append(written, w.dropped...) {
		if found, wasRead := w.readBack(deadline, register.read...); wasRead {
			register.judge(w.record, register.read[0], found)
		}
	}
}

// readBack repeats a read until it succeeds or the deadline has passed. Its failures do not count as errors.
func (w *Worker) readBack(deadline time.Time, command ...string) (found string, wasRead bool) {
	for {
		reply := w.driver.Do(w.number, command...)
		if reply.isAcknowledged() || time.Now().After(deadline) {
			w.record.Verified(reply.isAcknowledged())
			return reply.Value, reply.isAcknowledged()
		}
		time.Sleep(100 * time.Millisecond)
	}
}

// compare reads and judges one register while the load runs.
func (w *Worker) compare(register *register) {
	if reply := w.read(register.read...); reply.isAcknowledged() {
		register.judge(w.record, register.read[0], reply.Value)
	}
}

func (w *Worker) readNumber(key string) (value int64, wasRead bool) {
	reply := w.read("GET", key)
	if !reply.isAcknowledged() {
		return 0, false
	}
	return number(w.record, "GET", key, reply.Value), true
}

func (w *Worker) read(command ...string) Reply {
	return w.count(command[0], command[1], false, w.driver.Do(w.number, command...))
}

func (w *Worker) write(command ...string) Reply {
	return w.count(command[0], command[1], true, w.driver.Do(w.number, command...))
}

// count adds a reply to the record, and returns it.
func (w *Worker) count(op, key string, isWrite bool, reply Reply) Reply {
	took := reply.Ended - reply.Began
	if reply.isAcknowledged() {
		w.record.Done(isWrite, took)
		return reply
	}
	w.record.Failed(op, key, reply.IsUnknown, took, reply.Error)
	// An application, too, would not ask again at once.
	time.Sleep(5 * time.Millisecond)
	return reply
}

func (w *Worker) key(name string) string {
	return fmt.Sprintf("%s:%s:%d:%s", w.prefix, w.record.writer, w.number, name)
}

func (w *Worker) unique() string {
	w.serial++
	return fmt.Sprintf("%s-%d-%d-%s", w.record.writer, w.number, w.serial, padding)
}

var padding = strings.Repeat("v", 64)

func keysOf(registers []*register) []string {
	keys := make([]string, len(registers))
	for n, register := range registers {
		keys[n] = register.key()
	}
	return keys
}

package ledger

import (
	"context"
	"errors"
	"strconv"
	"time"

	"github.com/redis/go-redis/v9"
)

// GoRedis is the driver for go-redis. It runs in the ledger's own process.
type GoRedis struct{ Client redis.UniversalClient }

var started = time.Now()

func (d GoRedis) Do(_ int, command ...string) Reply {
	ctx, tried := watched()
	reply := Reply{Began: time.Since(started)}
	err := d.call(ctx, command[0], command[1:], &reply)
	reply.Ended = time.Since(started)
	if errors.Is(err, redis.Nil) {
		reply.Value, err = absent, nil
	}
	return reply.after(tried, err)
}

func (d GoRedis) Close() error { return d.Client.Close() }

// call uses the library's method for each command, as an application would.
func (d GoRedis) call(ctx context.Context, op string, args []string, reply *Reply) (err error) {
	key := args[0]
	switch op {
	case "GET":
		reply.Value, err = d.Client.Get(ctx, key).Result()
	case "SET":
		err = d.Client.Set(ctx, key, args[1], 0).Err()
	case "INCR":
		reply.Value, err = integer(d.Client.Incr(ctx, key))
	case "DEL":
		reply.Value, err = integer(d.Client.Del(ctx, args...))
	case "HGET":
		reply.Value, err = d.Client.HGet(ctx, key, args[1]).Result()
	case "HSET":
		err = d.Client.HSet(ctx, key, args[1], args[2]).Err()
	case "ZSCORE":
		score := d.Client.ZScore(ctx, key, args[1])
		reply.Value, err = strconv.FormatFloat(score.Val(), 'f', -1, 64), score.Err()
	case "ZADD":
		score, _ := strconv.ParseFloat(args[1], 64)
		err = d.Client.ZAdd(ctx, key, redis.Z{Score: score, Member: args[2]}).Err()
	case "MGET":
		values := d.Client.MGet(ctx, args...)
		for _, value := range values.Val() {
			text, isPresent := value.(string)
			if !isPresent {
				text = absent
			}
			reply.Values = append(reply.Values, text)
		}
		err = values.Err()
	default:
		panic("no method for " + op)
	}
	return err
}

func integer(command *redis.IntCmd) (string, error) {
	return strconv.FormatInt(command.Val(), 10), command.Err()
}

func (d GoRedis) setAll(keys, values []string) []Reply {
	pipeline := d.Client.Pipeline()
	commands := make([]*redis.StatusCmd, len(keys))
	for n, key := range keys {
		commands[n] = pipeline.Set(context.Background(), key, values[n], 0)
	}
	ctx, tried := watched()
	timed := Reply{Began: time.Since(started)}
	// Each command has an error of its own.
	_, _ = pipeline.Exec(ctx)
	timed.Ended = time.Since(started)
	replies := make([]Reply, len(keys))
	for n, command := range commands {
		err := command.Err()
		var refusal redis.Error
		if err != nil && (tried.unanswered > 0 || !errors.As(err, &refusal) || redis.HasErrorPrefix(err, "MOVED")) {
			// It may have been tried before, whatever the error says.
			err = unknown{tried.explained(err)}
		}
		replies[n] = timed.after(tried, err)
	}
	return replies
}

// after completes a reply with the command's attempts and its error, if any.
func (r Reply) after(tried *attempts, err error) Reply {
	if r.Unanswered = tried.unanswered; r.Unanswered > 0 {
		r.Attempts = tried.String()
	}
	if err != nil {
		r.Error, r.IsUnknown = err.Error(), isUnknown(err)
	}
	return r
}

package ledger

import (
	"context"
	"errors"

	"github.com/redis/go-redis/v9"
)

// watchSends is watchAttempts for a client of one server. That client retries below its hooks, so attempts are counted
// by how often the key is written to a connection.
func watchSends(client redis.UniversalClient) {
	client.AddHook(hooks{command: request})
	client.AddHook(hooks{
		command: func(next redis.ProcessHook) redis.ProcessHook {
			return func(ctx context.Context, command redis.Cmder) error {
				return countSends(ctx, command.Args(), func() error { return next(ctx, command) })
			}
		},
		pipeline: func(next redis.ProcessPipelineHook) redis.ProcessPipelineHook {
			return func(ctx context.Context, commands []redis.Cmder) error {
				return countSends(ctx, commands[0].Args(), func() error { return next(ctx, commands) })
			}
		},
	})
}

func countSends(ctx context.Context, args []any, run func() error) error {
	tried, isWatched := ctx.Value(attemptsKey{}).(*attempts)
	if !isWatched || len(args) < 2 {
		return run()
	}
	name, isKey := args[1].(string)
	if !isKey {
		return run()
	}
	key := &countedKey{name: name}
	args[1] = key
	err := run()
	var answer redis.Error
	if err == nil || errors.As(err, &answer) {
		key.sends--
	}
	tried.unanswered += max(0, key.sends)
	return err
}

type countedKey struct {
	name  string
	sends int64
}

func (k *countedKey) String() string { return k.name }

func (k *countedKey) MarshalBinary() ([]byte, error) {
	k.sends++
	return []byte(k.name), nil
}

package ledger

import (
	"context"

	"github.com/redis/go-redis/v9"
)

// unknown is the error of a request of which some attempt may have had its effect.
type unknown struct{ error }

func (u unknown) Unwrap() error { return u.error }

// attempts is what became of the attempts at one request.
type attempts struct {
	// unanswered is how many ended without the server's answer: each may have had its effect.
	unanswered int64
}

type attemptsKey struct{}

// watched is a context for one request, whose attempts it counts.
func watched() (context.Context, *attempts) {
	tried := &attempts{}
	return context.WithValue(context.Background(), attemptsKey{}, tried), tried
}

// watchAttempts has the client remember how each attempt of a request ended. go-redis tries again by itself, and tells
// only of the last: a write may have had its effect although the last address refused the connection.
func watchAttempts(client *redis.ClusterClient) {
	client.AddHook(around(request))
	client.OnNewNode(func(node *redis.Client) {
		node.AddHook(around(attempt))
		node.AddHook(pipelineAttempts{})
	})
}

// request tells of all attempts at a command.
func request(next redis.ProcessHook) redis.ProcessHook {
	return func(ctx context.Context, command redis.Cmder) error {
		tried, counted := ctx.Value(attemptsKey{}).(*attempts)
		if !counted {
			ctx, tried = watched()
		}
		err := next(ctx, command)
		if err != nil && tried.unanswered > 0 {
			return unknown{err}
		}
		return err
	}
}

// attempt notes how one attempt at a member ended.
func attempt(next redis.ProcessHook) redis.ProcessHook {
	return func(ctx context.Context, command redis.Cmder) error {
		return noted(ctx, next(ctx, command))
	}
}

func noted(ctx context.Context, err error) error {
	if tried, ok := ctx.Value(attemptsKey{}).(*attempts); ok && isUnknown(err) {
		tried.unanswered++
	}
	return err
}

// pipelineAttempts notes how each attempt at a pipeline ended. Pipelines that are watched have keys of one slot, so their attempts follow each other.
type pipelineAttempts struct{}

func (pipelineAttempts) ProcessHook(next redis.ProcessHook) redis.ProcessHook { return next }

func (pipelineAttempts) DialHook(next redis.DialHook) redis.DialHook { return next }

func (pipelineAttempts) ProcessPipelineHook(next redis.ProcessPipelineHook) redis.ProcessPipelineHook {
	return func(ctx context.Context, commands []redis.Cmder) error { return noted(ctx, next(ctx, commands)) }
}

// around is a hook for single commands alone.
type around func(redis.ProcessHook) redis.ProcessHook

func (a around) ProcessHook(next redis.ProcessHook) redis.ProcessHook { return a(next) }

func (around) DialHook(next redis.DialHook) redis.DialHook { return next }

func (around) ProcessPipelineHook(next redis.ProcessPipelineHook) redis.ProcessPipelineHook {
	return next
}

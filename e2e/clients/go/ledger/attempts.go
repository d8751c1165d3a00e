package ledger

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"

	"github.com/redis/go-redis/v9"
)

// unknown is the error of a request of which some attempt may have had its effect.
type unknown struct{ error }

func (u unknown) Unwrap() error { return u.error }

// isUnknown says whether the command may have had its effect: whatever is no answer of the server, to any attempt.
func isUnknown(err error) bool {
	if err == nil {
		return false
	}
	if errors.As(err, &unknown{}) {
		return true
	}
	var refused *net.OpError
	if errors.As(err, &refused) && refused.Op == "dial" {
		return false
	}
	var answer redis.Error
	return !errors.As(err, &answer)
}

// attempts is what became of the attempts at one request.
type attempts struct {
	// unanswered is how many ended without the server's answer: each may have had its effect.
	unanswered int64
	ends       []end
}

// end is where one attempt was made, and how it failed. A redirection of a pipeline is no failure.
type end struct {
	member member
	err    error
}

// explained adds to the error of a pipeline what became of its attempts: go-redis keeps the first error, whatever came of later ones.
func (a *attempts) explained(err error) error { return fmt.Errorf("%w (%s)", err, a) }

func (a *attempts) String() string {
	texts := make([]string, len(a.ends))
	for n, end := range a.ends {
		texts[n] = fmt.Sprintf("%s: %v", end.member, cmp.Or(end.err, errors.New("answered")))
	}
	return fmt.Sprintf("%d attempts: %s", len(texts), strings.Join(slices.Compact(texts), "; "))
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
	client.AddHook(hooks{command: request})
	client.OnNewNode(func(node *redis.Client) {
		member := member(node.Options().Addr)
		node.AddHook(hooks{command: member.attempt, pipeline: member.pipelineAttempt})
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

// member is the address at which attempts are made.
type member string

// attempt notes how one attempt at a command ended.
func (m member) attempt(next redis.ProcessHook) redis.ProcessHook {
	return func(ctx context.Context, command redis.Cmder) error { return m.noted(ctx, next(ctx, command)) }
}

// pipelineAttempt does the same for a pipeline. Those that are watched have keys of one slot, so their attempts follow each other.
func (m member) pipelineAttempt(next redis.ProcessPipelineHook) redis.ProcessPipelineHook {
	return func(ctx context.Context, commands []redis.Cmder) error { return m.noted(ctx, next(ctx, commands)) }
}

func (m member) noted(ctx context.Context, err error) error {
	tried, isWatched := ctx.Value(attemptsKey{}).(*attempts)
	if !isWatched {
		return err
	}
	if isUnknown(err) {
		tried.unanswered++
	}
	tried.ends = append(tried.ends, end{m, err})
	return err
}

// hooks are what go-redis calls around a command and, if there is one for it, around a pipeline.
type hooks struct {
	command  func(redis.ProcessHook) redis.ProcessHook
	pipeline func(redis.ProcessPipelineHook) redis.ProcessPipelineHook
}

func (h hooks) ProcessHook(next redis.ProcessHook) redis.ProcessHook { return h.command(next) }

func (hooks) DialHook(next redis.DialHook) redis.DialHook { return next }

func (h hooks) ProcessPipelineHook(next redis.ProcessPipelineHook) redis.ProcessPipelineHook {
	if h.pipeline == nil {
		return next
	}
	return h.pipeline(next)
}

package ledger

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/redis/go-redis/v9"
)

// A member that ends while it has a write: the next attempts are refused, and say nothing of the first.
func TestAWriteIsUnknownThoughTheLastAttemptWasRefused(t *testing.T) {
	member, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	go func() {
		connection, err := member.Accept()
		if err != nil {
			return
		}
		defer connection.Close()
		lines := bufio.NewScanner(connection)
		for lines.Scan() {
			switch strings.ToLower(lines.Text()) {
			case "hello", "client", "command":
				_, _ = connection.Write([]byte("-ERR unknown command\r\n"))
			case "set":
				member.Close()
				return
			}
		}
	}()
	client := clientOf(t, member)

	err = client.Set(context.Background(), "key", "value", 0).Err()
	var refused *net.OpError
	if !errors.As(err, &refused) || refused.Op != "dial" {
		t.Fatalf("the last attempt is not refused: %v", err)
	}
	if !isUnknown(err) {
		t.Errorf("%v is taken for a write without effect", err)
	}
	if err = client.Set(context.Background(), "key", "value", 0).Err(); err == nil || isUnknown(err) {
		t.Errorf("nobody had this write, but it is taken for unknown: %v", err)
	}
}

// A member ends while it has a pipeline, and the next one at its address refuses it.
func TestAPipelineIsUnknownThoughTheLastAttemptWasRefused(t *testing.T) {
	member, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer member.Close()
	var hasEnded atomic.Bool
	serve := func(connection net.Conn) {
		defer connection.Close()
		for lines := bufio.NewScanner(connection); lines.Scan(); {
			word := strings.ToLower(lines.Text())
			if word == "set" && !hasEnded.Swap(true) {
				return
			}
			if slices.Contains([]string{"hello", "client", "command", "ping", "set"}, word) {
				_, _ = connection.Write([]byte("-ERR refused\r\n"))
			}
		}
	}
	go func() {
		for connection, err := member.Accept(); err == nil; connection, err = member.Accept() {
			go serve(connection)
		}
	}()
	worker := NewWorker(GoRedis{clientOf(t, member)}, NewRecord("go", io.Discard), "test", 0)

	worker.setBatch()
	worker.setBatch()
	if first, second := worker.batches[0][0].maybe, worker.batches[1][0].maybe; len(first) != 1 || len(second) != 0 {
		t.Errorf("only the first pipeline may have had its effect, but these are possible: %v, %v", first, second)
	}
}

// clientOf gives a client that takes this member for the whole cluster.
func clientOf(t *testing.T, member net.Listener) *redis.ClusterClient {
	address := member.Addr().String()
	client := redis.NewClusterClient(&redis.ClusterOptions{
		ClusterSlots: func(context.Context) ([]redis.ClusterSlot, error) {
			return []redis.ClusterSlot{{Start: 0, End: 16383, Nodes: []redis.ClusterNode{{Addr: address}}}}, nil
		},
	})
	t.Cleanup(func() { client.Close() })
	watchAttempts(client)
	return client
}

package ledger

import (
	"net"
	"strconv"
	"time"

	"github.com/redis/go-redis/v9"
)

// Target names the cluster to talk to.
type Target struct {
	Host     string
	Port     int
	Password string
}

// Client gives a cluster client with the library's defaults, but for the one setting that the guide advises.
func (t Target) Client() *redis.ClusterClient {
	client := redis.NewClusterClient(&redis.ClusterOptions{
		Addrs:                      []string{net.JoinHostPort(t.Host, strconv.Itoa(t.Port))},
		Password:                   t.Password,
		ClusterStateReloadInterval: 10 * time.Second,
	})
	watchAttempts(client)
	return client
}

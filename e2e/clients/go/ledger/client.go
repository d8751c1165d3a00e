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
	// IsPatient has requests outlast a crash, by the settings that the guide names for that.
	IsPatient bool
}

// Client gives a cluster client with the library's defaults, but for the one setting that the guide advises.
func (t Target) Client() *redis.ClusterClient {
	options := &redis.ClusterOptions{
		Addrs:                      []string{net.JoinHostPort(t.Host, strconv.Itoa(t.Port))},
		Password:                   t.Password,
		ClusterStateReloadInterval: 10 * time.Second,
	}
	if t.IsPatient {
		options.MaxRedirects, options.ClusterStateReloadInterval = 20, 2*time.Second
		options.DialTimeout, options.DialerRetries = 500*time.Millisecond, 1
	}
	client := redis.NewClusterClient(options)
	watchAttempts(client)
	return client
}

package ledger

import (
	"net"
	"strconv"
	"time"

	"github.com/redis/go-redis/v9"
)

// Target names the cluster to talk to.
type Target struct {
	Host     string `json:"host"`
	Port     int    `json:"port"`
	Password string `json:"password"`
	// IsPatient has requests outlast a crash, by the settings that the guide names for that.
	IsPatient bool `json:"patient"`
	// IsPlain is for a server without cluster mode.
	IsPlain bool `json:"plain"`
	// Sentinel is the name of the primary, if the address is a Sentinel's.
	Sentinel string `json:"sentinel"`
	// Trust turns on TLS with these PEM certificates. Only the driver for redis-py supports it.
	Trust string `json:"trust"`
}

// Connect gives the kind of client that the target needs.
func (t Target) Connect() redis.UniversalClient {
	if !t.IsPlain && t.Sentinel == "" {
		return t.Client()
	}
	options := &redis.UniversalOptions{Addrs: t.addresses(), Password: t.Password, MasterName: t.Sentinel}
	if t.IsPatient {
		options.MaxRetries = 20
	}
	client := redis.NewUniversalClient(options)
	watchSends(client)
	return client
}

// Client gives a cluster client with the library's defaults, but for the one setting that the guide advises.
func (t Target) Client() *redis.ClusterClient {
	options := &redis.ClusterOptions{
		Addrs:                      t.addresses(),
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

func (t Target) addresses() []string { return []string{net.JoinHostPort(t.Host, strconv.Itoa(t.Port))} }

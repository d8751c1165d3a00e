// ledger writes through a client library and judges the replies. It uses go-redis, unless a driver's command line follows
// the flags. See ../../../README.md for its flags, its work and its output.
package main

import (
	"bufio"
	"context"
	"flag"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strings"
	"sync"
	"syscall"
	"time"

	"ringmaster.dev/e2e/clients/ledger"
)

func main() {
	var target ledger.Target
	flag.StringVar(&target.Host, "host", "127.0.0.1", "any member of the cluster, or a name of all")
	flag.IntVar(&target.Port, "port", 6379, "its port")
	flag.StringVar(&target.Password, "password", "", "the cluster's password")
	flag.BoolVar(&target.IsPatient, "patient", false, "have requests outlast a crash")
	flag.BoolVar(&target.IsPlain, "plain", false, "for a server without cluster mode")
	flag.StringVar(&target.Sentinel, "sentinel", "", "the address is a Sentinel that knows this primary")
	flag.StringVar(&target.Trust, "trust", "", "use TLS, and trust these PEM certificates (ledger-python only)")
	writer := flag.String("writer", "go", "the name in keys and in the output")
	seconds := flag.Float64("seconds", 0, "how long to write; 0: until standard input ends")
	rate := flag.Float64("rate", 1000, "writes per second, of all workers")
	prefix := flag.String("keys-prefix", "ledger", "what the keys of this run begin with")
	workers := flag.Int("workers", 40, "workers, each with keys of its own")
	flag.Parse()
	if target.Trust != "" && *writer != "python" {
		log.Fatal("only ledger-python supports --trust")
	}

	// A driver may take seconds to start, which must not count as time under load.
	driver := connect(flag.Args(), target, *workers)

	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, syscall.SIGINT)
	defer stop()
	if *seconds > 0 {
		ctx, stop = context.WithTimeout(ctx, time.Duration(*seconds*float64(time.Second)))
		defer stop()
	} else {
		ctx, stop = context.WithCancel(ctx)
		defer stop()
	}
	record := ledger.NewRecord(*writer, os.Stdout)
	go tick(ctx, record)

	all := make([]*ledger.Worker, *workers)
	var done sync.WaitGroup
	for n := range all {
		all[n] = ledger.NewWorker(driver, record, *prefix, n)
		done.Go(func() { all[n].Run(ctx, *rate/float64(*workers)) })
	}
	// A move that is under way when the load ends must finish before the reading back, or not begin.
	var moving sync.Mutex
	move := func(host string, port int) {
		target.Host, target.Port = host, port
		next := connect(flag.Args(), target, *workers)
		moving.Lock()
		defer moving.Unlock()
		for _, worker := range all {
			worker.Move(next)
		}
		_ = driver.Close()
		driver = next
		record.Moved()
	}
	go obey(record, *seconds == 0, stop, move)
	done.Wait()
	record.Stop()
	moving.Lock()
	for _, worker := range all {
		done.Go(worker.Verify)
	}
	done.Wait()
	// The summary is the last line, even where the driver's standard error goes to the same log.
	_ = driver.Close()
	record.Summary()
}

func connect(program []string, target ledger.Target, workers int) ledger.Driver {
	if len(program) == 0 {
		return ledger.GoRedis{Client: target.Connect()}
	}
	driver, err := ledger.StartDriver(program, target, workers)
	if err != nil {
		log.Fatal(err)
	}
	return driver
}

// obey follows the lines of standard input; without a time of its own the ledger stops where they end.
func obey(record *ledger.Record, stopsAtEnd bool, stop func(), move func(string, int)) {
	lines := bufio.NewScanner(os.Stdin)
	for lines.Scan() {
		if name, isPhase := strings.CutPrefix(lines.Text(), "phase "); isPhase {
			record.Phase(name)
		}
		host, port := "", 0
		if _, err := fmt.Sscanf(lines.Text(), "move %s %d", &host, &port); err == nil {
			move(host, port)
		}
	}
	if stopsAtEnd {
		stop()
	}
}

func tick(ctx context.Context, record *ledger.Record) {
	for ticks := time.Tick(time.Second); ctx.Err() == nil; {
		select {
		case <-ctx.Done():
		case <-ticks:
			record.Tick()
		}
	}
}

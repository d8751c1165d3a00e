package ledger

import (
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"os/exec"
	"strconv"
	"syscall"
)

// process is a driver in another language. ../../README.md describes its protocol.
type process struct {
	child   *exec.Cmd
	stdin   io.Closer
	sockets []socket
}

// socket carries one worker's commands and replies.
type socket struct {
	net.Conn
	replies *json.Decoder
}

// StartDriver runs a driver's program, and waits until it has made its client for the target.
func StartDriver(program []string, target Target, workers int) (Driver, error) {
	settings, err := json.Marshal(target)
	if err != nil {
		return nil, err
	}
	child := exec.Command(program[0], program[1:]...)
	child.Args = append(child.Args, string(settings), strconv.Itoa(workers))
	child.Stderr = os.Stderr
	// Ctrl-C must stop only the ledger, which still needs the driver to read everything back.
	child.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	driver := &process{child: child}
	for range workers {
		ours, theirs, err := socketPair()
		if err != nil {
			return nil, err
		}
		defer theirs.Close()
		driver.sockets = append(driver.sockets, socket{ours, json.NewDecoder(ours)})
		child.ExtraFiles = append(child.ExtraFiles, theirs)
	}
	if driver.stdin, err = child.StdinPipe(); err != nil {
		return nil, err
	}
	stdout, err := child.StdoutPipe()
	if err != nil {
		return nil, err
	}
	if err := child.Start(); err != nil {
		return nil, err
	}
	if _, err := fmt.Fscanf(stdout, "ready\n"); err != nil {
		return nil, fmt.Errorf("the driver did not get ready: %w", err)
	}
	return driver, nil
}

// Do ends the ledger if the driver is gone. Counted as the cluster's errors, that could pass a test that allows errors.
func (p *process) Do(worker int, command ...string) Reply {
	socket := p.sockets[worker]
	// Decoding null leaves the value as it is.
	reply := Reply{Value: absent}
	err := json.NewEncoder(socket).Encode(command)
	if err == nil {
		err = socket.replies.Decode(&reply)
	}
	if err != nil {
		log.Fatalf("the driver did not reply to %s: %v", command[0], err)
	}
	return reply
}

func (p *process) Close() error {
	for _, socket := range p.sockets {
		_ = socket.Close()
	}
	_ = p.stdin.Close()
	return p.child.Wait()
}

func socketPair() (ours net.Conn, theirs *os.File, err error) {
	pair, err := syscall.Socketpair(syscall.AF_UNIX, syscall.SOCK_STREAM|syscall.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, nil, err
	}
	file := os.NewFile(uintptr(pair[0]), "ledger")
	defer file.Close()
	ours, err = net.FileConn(file)
	return ours, os.NewFile(uintptr(pair[1]), "driver"), err
}

package catalog

import (
	"flag"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

var (
	tiphys = flag.String("tiphys", "", "the program under test")
	python = flag.String("python", "", "a Python with py-consul")
	roles  = flag.String("roles", "", "the catalog's service account and roles, as the chart renders them")

	springLibraries = flag.String("spring", "", "the folder with the libraries of spring/pom.xml")
)

// until repeats ATTEMPT until it holds. The limit only ends a test that has failed: Traefik's watch pauses for up to 80 s.
func until(t *testing.T, attempt func(c *assert.CollectT)) {
	t.Helper()
	within(t, 2*time.Minute, attempt)
}

func within(t *testing.T, limit time.Duration, attempt func(c *assert.CollectT)) {
	t.Helper()
	require.EventuallyWithT(t, attempt, limit, 100*time.Millisecond)
}

// run returns the standard output of a program that has to succeed.
func run(t require.TestingT, input, program string, args ...string) string {
	var said strings.Builder
	cmd := exec.Command(program, args...)
	cmd.Stdin, cmd.Stderr = strings.NewReader(input), &said
	output, err := cmd.Output()
	require.NoError(t, err, "%s %v: %s%s", program, args, output, &said)
	return strings.TrimSpace(string(output))
}

type process struct {
	*os.Process
	log  string
	kill func()
}

func start(t *testing.T, args ...string) *process {
	return launch(t, append([]string{*tiphys}, args...)...)
}

// embedded starts a principal with an embedded control plane, whose kubeconfig is in FOLDER.
func embedded(t *testing.T, folder string, args ...string) *process {
	p := start(t, append([]string{"principal", "--embedded", folder, "--embedded-listen-port=0", "--listen-host=127.0.0.1", "--listen-port=0",
		"--enable-resource-proxy=false", "--metrics-port=0", "--healthz-port=0"}, args...)...)
	until(t, func(c *assert.CollectT) {
		run(c, "", "kubectl", "--kubeconfig", folder+"/kubeconfig", "get", "--raw=/readyz")
	})
	return p
}

// launch runs a program until it is killed or the test ends. A failed test shows the log.
func launch(t *testing.T, args ...string) *process {
	log, err := os.Create(filepath.Join(t.TempDir(), "log"))
	require.NoError(t, err)
	defer log.Close()
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Env, cmd.Stdout, cmd.Stderr = []string{"NO_COLOR=1", "PATH=" + os.Getenv("PATH")}, log, log
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	require.NoError(t, cmd.Start())
	p := &process{Process: cmd.Process, log: log.Name(), kill: sync.OnceFunc(func() {
		assert.NoError(t, cmd.Process.Kill())
		assert.EqualError(t, cmd.Wait(), "signal: killed", "%v ended by itself", args)
	})}
	t.Cleanup(func() {
		p.kill()
		assert.NotRegexp(t, "panicked|is forbidden", p.said(t))
		if t.Failed() {
			t.Logf("log of %v:\n%s", args, p.said(t))
		}
	})
	return p
}

func (p *process) said(t require.TestingT) string {
	text, err := os.ReadFile(p.log)
	require.NoError(t, err)
	return string(text)
}

// logged waits for a text in the log, and returns the first group of its pattern.
func (p *process) logged(t *testing.T, pattern string) (group string) {
	until(t, func(c *assert.CollectT) {
		found := regexp.MustCompile(pattern).FindStringSubmatch(p.said(c))
		require.NotNil(c, found, "the log has no %s", pattern)
		group = found[1]
	})
	return group
}

// relay is a fixed address for a server that comes and goes. It closes its connections while the server is away.
type relay struct {
	address string
	target  atomic.Pointer[string]
}

// newRelay starts without a target. A patient relay holds new connections until the target accepts them, so that clients ask a new
// server in its first moment.
func newRelay(t *testing.T, patient bool) *relay {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, listener.Close()) })
	r := &relay{address: listener.Addr().String()}
	r.lead("")
	pass := func(client net.Conn) {
		defer client.Close()
		for t.Context().Err() == nil {
			target := r.target.Load()
			if server, err := net.Dial("tcp", *target); err == nil {
				defer server.Close()
				ended := make(chan error, 2)
				go func() { _, err := io.Copy(server, client); ended <- err }()
				go func() { _, err := io.Copy(client, server); ended <- err }()
				for len(ended) == 0 && r.target.Load() == target {
					time.Sleep(20 * time.Millisecond)
				}
				return
			} else if !patient {
				return
			}
			time.Sleep(5 * time.Millisecond)
		}
	}
	go func() {
		for client, err := listener.Accept(); err == nil; client, err = listener.Accept() {
			go pass(client)
		}
	}()
	return r
}

// lead ends all connections, and leads new ones to TARGET, or nowhere if it is empty.
func (r *relay) lead(target string) { r.target.Store(&target) }

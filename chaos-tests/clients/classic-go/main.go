// Executes test commands with the official remoting client. See chaos-tests/clients/README.md.
package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"os"
	"runtime/debug"
	"strings"
	"sync"

	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/rlog"
)

// A command from the test. Each command uses only some of the fields.
type command struct {
	Seq        uint64            `json:"seq"`
	Do         string            `json:"do"`
	ID         string            `json:"id"`
	NameServer string            `json:"name_server"`
	AccessKey  string            `json:"access_key"`
	SecretKey  string            `json:"secret_key"`
	Group      string            `json:"group"`
	Topic      string            `json:"topic"`
	Bodies     []string          `json:"bodies"`
	How        string            `json:"how"`
	Key        string            `json:"key"`
	Tag        string            `json:"tag"`
	Keys       string            `json:"keys"`
	Properties map[string]string `json:"properties"`
	DelayLevel int               `json:"delay_level"`
	Decisions  []string          `json:"decisions"`
	TimeoutMs  int64             `json:"timeout_ms"`
	Vip        bool              `json:"vip"`
	Trace      bool              `json:"trace"`
	Transact   bool              `json:"transactions"`
	Kind       string            `json:"kind"`
	Tags       string            `json:"tags"`
	Condition  string            `json:"condition"`
	From       string            `json:"from"`
	FromMs     int64             `json:"from_ms"`
	Failures   map[string]int    `json:"failures"`
	RetriesMax int32             `json:"retries_max"`
	Replies    bool              `json:"replies"`
	WaitMs     int64             `json:"wait_ms"`
}

// A running producer or consumer.
type client interface {
	// Executes a command, and adds its results to the response.
	carryOut(command command, answer map[string]any) error
	// Shuts down the client gracefully.
	stop() error
}

var (
	clients sync.Map
	out     sync.Mutex
)

func main() {
	rlog.SetLogLevel("warn")
	if err := rlog.SetOutputPath("client.log"); err != nil {
		panic(err)
	}
	primitive.PanicHandler = ignoreFailedAsyncSend
	lines := bufio.NewReader(os.Stdin)
	for {
		line, err := lines.ReadBytes('\n')
		if err != nil {
			// End of input means that the test has exited.
			return
		}
		var command command
		if err := json.Unmarshal(line, &command); err != nil {
			panic(err)
		}
		go func() {
			answer := map[string]any{"seq": command.Seq}
			if err := carryOut(command, answer); err != nil {
				answer["error"] = err.Error()
			}
			write(answer)
		}()
	}
}

// Client 2.1.2 reports the timeout of an asynchronous send to its callback, and then dereferences
// the missing response. Every other panic still ends the driver.
func ignoreFailedAsyncSend(cause any) {
	if !strings.Contains(string(debug.Stack()), "(*defaultProducer).sendAsync") {
		panic(cause)
	}
}

func carryOut(command command, answer map[string]any) error {
	var started client
	var err error
	switch command.Do {
	case "producer":
		started, err = newProducer(command)
	case "consumer":
		started, err = newConsumer(command)
	default:
		known, ok := clients.Load(command.ID)
		if !ok {
			return fmt.Errorf("client %s is not running", command.ID)
		}
		if command.Do == "stop" {
			clients.Delete(command.ID)
			return known.(client).stop()
		}
		return known.(client).carryOut(command, answer)
	}
	if err == nil {
		clients.Store(command.ID, started)
	}
	return err
}

// Writes one JSON line to standard output.
func write(line map[string]any) {
	text, err := json.Marshal(line)
	if err != nil {
		panic(err)
	}
	out.Lock()
	defer out.Unlock()
	fmt.Println(string(text))
}

// Decodes a body from its Latin-1 form, which has one character per byte.
func toBytes(text string) []byte {
	body := make([]byte, 0, len(text))
	for _, character := range text {
		body = append(body, byte(character))
	}
	return body
}

// Encodes a body as Latin-1 text, with one character per byte.
func toText(body []byte) string {
	characters := make([]rune, len(body))
	for at, one := range body {
		characters[at] = rune(one)
	}
	return string(characters)
}

// Returns the command's credentials. Empty credentials disable request signing.
func credentials(command command) primitive.Credentials {
	return primitive.Credentials{AccessKey: command.AccessKey, SecretKey: command.SecretKey}
}

func resolver(command command) primitive.NsResolver {
	return primitive.NewPassthroughResolver([]string{command.NameServer})
}

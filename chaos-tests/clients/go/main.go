// Executes test commands with the official client. See chaos-tests/clients/README.md.
package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"os"
	"sync"

	rmq "github.com/apache/rocketmq-clients/golang/v5"
	"github.com/apache/rocketmq-clients/golang/v5/credentials"
	"go.uber.org/zap"
)

// A command from the test. Each command uses only some of the fields.
type command struct {
	Seq          uint64            `json:"seq"`
	Do           string            `json:"do"`
	ID           string            `json:"id"`
	NameServer   string            `json:"name_server"`
	AccessKey    string            `json:"access_key"`
	SecretKey    string            `json:"secret_key"`
	TLS          *bool             `json:"tls"`
	Group        string            `json:"group"`
	Topic        string            `json:"topic"`
	Transactions bool              `json:"transactions"`
	Bodies       []string          `json:"bodies"`
	How          string            `json:"how"`
	Tag          string            `json:"tag"`
	Keys         string            `json:"keys"`
	Properties   map[string]string `json:"properties"`
	DeliverAtMs  int64             `json:"deliver_at_ms"`
	MessageGroup string            `json:"message_group"`
	Priority     *int32            `json:"priority"`
	LiteTopic    *string           `json:"lite_topic"`
	Decisions    []string          `json:"decisions"`
	Kind         string            `json:"kind"`
	Tags         string            `json:"tags"`
	Condition    string            `json:"condition"`
	Failures     map[string]int    `json:"failures"`
	SuspendMs    map[string]int64  `json:"suspend_ms"`
	Stuck        bool              `json:"stuck"`
	Count        int32             `json:"count"`
	InvisibleMs  int64             `json:"invisible_ms"`
	Handle       string            `json:"handle"`
}

type object = map[string]any

// A running producer or consumer.
type client interface {
	// Executes a command, and adds its results to the response.
	carryOut(command command, answer object) error
	// Shuts down the client gracefully.
	stop() error
}

var (
	clients sync.Map
	out     sync.Mutex
)

func main() {
	// One of the client's loggers writes every request to a file that all processes share. That logger can only be
	// replaced per connection.
	newRpcClient := rmq.NewRpcClient
	quiet := rmq.WithRpcClientConnOption(rmq.WithZapLogger(zap.NewNop()))
	rmq.NewRpcClient = func(target string, options ...rmq.RpcClientOption) (rmq.RpcClient, error) {
		return newRpcClient(target, append(options, quiet)...)
	}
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
			answer := object{"seq": command.Seq}
			if err := carryOut(command, answer); err != nil {
				answer["error"] = err.Error()
			}
			write(answer)
		}()
	}
}

func carryOut(command command, answer object) error {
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
func write(line object) {
	text, err := json.Marshal(line)
	if err != nil {
		panic(err)
	}
	out.Lock()
	defer out.Unlock()
	fmt.Println(string(text))
}

func config(command command) *rmq.Config {
	if command.TLS != nil {
		// The client has only this process-wide switch.
		rmq.EnableSsl = *command.TLS
	}
	return &rmq.Config{
		Endpoint:      command.NameServer,
		ConsumerGroup: command.Group,
		Credentials: &credentials.SessionCredentials{
			AccessKey: command.AccessKey, AccessSecret: command.SecretKey,
		},
	}
}

// Decodes a body from its Latin-1 form, which has one character per byte.
func toBytes(body string) []byte {
	bytes := make([]byte, 0, len(body))
	for _, character := range body {
		bytes = append(bytes, byte(character))
	}
	return bytes
}

func toText(body []byte) string {
	text := make([]rune, 0, len(body))
	for _, one := range body {
		text = append(text, rune(one))
	}
	return string(text)
}

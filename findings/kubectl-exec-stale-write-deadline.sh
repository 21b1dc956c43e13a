#!/usr/bin/env bash
# client-go, and so `kubectl exec -i`: a healthy session ends with "i/o timeout".
#
# The WebSocket executor sets a write deadline of 60 s with each write to stdin, and does not renew it for the message that closes
# stdin. When that deadline has passed, the message is not sent and the connection accepts no further writes. The remote process
# never reads EOF, and the executor returns an error that points at the network. A write just before the close avoids it.
#
# Needs Go, and takes two minutes. Seen with k8s.io/client-go v0.36.3:
#   with a write before the close: EOF arrived, no error
#   without one: no EOF, i/o timeout
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
cat > main.go <<'GO'
package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"time"

	"github.com/gorilla/websocket"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/remotecommand"
)

func session(lastWrite string) string {
	var eof atomic.Bool
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		upgrader := websocket.Upgrader{Subprotocols: []string{"v5.channel.k8s.io"}}
		conn, err := upgrader.Upgrade(w, r, nil)
		if err != nil {
			panic(err)
		}
		defer conn.Close()
		for !eof.Load() {
			_, message, err := conn.ReadMessage()
			if err != nil {
				return
			}
			eof.Store(bytes.Equal(message, []byte{255, 0})) // close stream 0
		}
		conn.WriteMessage(websocket.BinaryMessage, []byte("\x03{\"status\":\"Success\"}"))
		conn.WriteMessage(websocket.CloseMessage, websocket.FormatCloseMessage(websocket.CloseNormalClosure, ""))
	}))
	defer server.Close()
	executor, err := remotecommand.NewWebSocketExecutor(&rest.Config{Host: server.URL}, "GET", server.URL)
	if err != nil {
		panic(err)
	}
	stdin, writer := io.Pipe()
	go func() {
		io.WriteString(writer, "line\n")
		time.Sleep(62 * time.Second)
		if lastWrite != "" {
			io.WriteString(writer, lastWrite)
		}
		writer.Close()
	}()
	err = executor.StreamWithContext(context.Background(), remotecommand.StreamOptions{Stdin: stdin, Stdout: io.Discard})
	outcome := "no error"
	if err != nil {
		outcome = err.Error()[strings.LastIndex(err.Error(), ": ")+2:]
	}
	if eof.Load() {
		return "EOF arrived, " + outcome
	}
	return "no EOF, " + outcome
}

func main() {
	without := make(chan string)
	go func() { without <- session("") }()
	fmt.Println("with a write before the close:", session(" "))
	fmt.Println("without one:", <-without)
}
GO
seen=$({ go mod init finding && go get k8s.io/client-go@v0.36.3 && go mod tidy && go run .; } 2> log) || { cat log; exit 1; }
expected='with a write before the close: EOF arrived, no error
without one: no EOF, i/o timeout'
printf '%s\n' "$seen"
[ "$seen" = "$expected" ] || { echo "this changed"; exit 1; }

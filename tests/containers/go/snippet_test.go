// Sends with the remoting client to the container of the documentation's snippet.
package snippet

import (
	"context"
	"fmt"
	"net"
	"testing"
	"time"

	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
	"github.com/stretchr/testify/require"
	"github.com/testcontainers/testcontainers-go"
	"github.com/testcontainers/testcontainers-go/wait"
)

func TestSnippet(t *testing.T) {
	ctx := context.Background()
	// SNIPPET
	sender, err := producer.NewDefaultProducer(
		producer.WithNameServer([]string{nameServer}),
		producer.WithSendMsgTimeout(2*time.Minute),
	)
	require.NoError(t, err)
	require.NoError(t, sender.Start())
	defer sender.Shutdown()
	result, err := sender.SendSync(ctx, primitive.NewMessage("orders", []byte("hello")))
	require.NoError(t, err)
	require.Equal(t, primitive.SendOK, result.Status)
	fmt.Println("SEND_OK")

	connection, err := net.Dial("tcp", grpcEndpoint)
	require.NoError(t, err)
	connection.Close()
}

import java.net.Socket;
import java.net.URI;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.message.Message;
import org.testcontainers.containers.GenericContainer;
import org.testcontainers.containers.wait.strategy.Wait;

/** Sends with the remoting client to the container of the documentation's snippet. */
public class Snippet {
    private static final int TIMEOUT_MS = 120_000;

    public static void main(String[] arguments) throws Exception {
        // SNIPPET
        DefaultMQProducer producer = new DefaultMQProducer("shop");
        try (rocketmq) {
            producer.setNamesrvAddr(nameServer);
            producer.setSendMsgTimeout(TIMEOUT_MS);
            producer.setMqClientApiTimeout(TIMEOUT_MS);
            producer.start();
            System.out.println(producer.send(new Message("orders", "hello".getBytes())).getSendStatus());
            URI grpc = URI.create("//" + grpcEndpoint);
            new Socket(grpc.getHost(), grpc.getPort()).close();
        } finally {
            producer.shutdown();
        }
    }
}

// Does what ../grpc-order/main.py commands.
'use strict';

const readline = require('readline');
const { ConsumeResult, LitePushConsumerBuilder, Producer } = require('rocketmq-client-nodejs');

const [endpoints, topic, group] = process.argv.slice(2);
// The default timeout of 3 s is too short for a busy machine.
const settings = { endpoints, namespace: '', logger: { debug() {}, info() {}, warn() {}, error() {} }, requestTimeout: 30000 };
let producer, consumer;

function consume(message) {
  console.log(`> got ${message.liteTopic} ${message.body}`);
  return ConsumeResult.SUCCESS;
}

async function run(command, name, body) {
  if (command === 'subscribe') {
    consumer ??= await new LitePushConsumerBuilder().setClientConfiguration(settings).setConsumerGroup(group).bindTopic(topic).setMessageListener({ consume }).build();
    return consumer.subscribeLite(name);
  }
  if (!producer) {
    const starting = new Producer({ ...settings, topic });
    await starting.startup();
    producer = starting;
  }
  return producer.send({ topic, [command === 'fifo' ? 'messageGroup' : 'liteTopic']: name, body: Buffer.from(body) });
}

(async () => {
  for await (const line of readline.createInterface({ input: process.stdin })) {
    console.log(await run(...line.split(' ')).then(() => '> ok', error => `> failed ${JSON.stringify(error.message)}`));
  }
  process.exit(0); // the client leaves timers behind
})();

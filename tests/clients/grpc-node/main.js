// What users of the 5.x client for Node do. Arguments: the brokers, each as HOST:PORT:GRPCPORT.
//
// Prints PASS or FAIL for each scenario, and at the end "N passed, N failed".
'use strict';

const net = require('net');
const { ConsumeResult, Producer, PushConsumer, SimpleConsumer } = require('rocketmq-client-nodejs');
const { TransactionResolution } = require('rocketmq-client-nodejs/proto/apache/rocketmq/v2/definition_pb');

// A wait fails when nothing has changed for this long.
const PATIENCE_MS = 180000;

const run = (Date.now() % 1e8).toString(36);
const brokers = process.argv.slice(2).map(broker => broker.split(':'));
const silent = { debug() {}, info() {}, warn() {}, error() {} };
const { DEFAULT_TIMEOUTS } = process.env;
const settings = { endpoints: `${brokers[0][0]}:${brokers[0][2]}`, namespace: '', logger: silent };
// The default timeout of 3 s is too short for a busy machine.
if (!DEFAULT_TIMEOUTS) settings.requestTimeout = 30000;

// Sends a request to a broker with the remoting protocol, as mqadmin does.
function ask([host, port], code, extFields, body = '') {
  return new Promise((resolve, reject) => {
    const header = Buffer.from(JSON.stringify({ code, flag: 0, language: 'OTHER', opaque: 1, version: 409, extFields }));
    const lengths = Buffer.alloc(8);
    lengths.writeInt32BE(4 + header.length + Buffer.byteLength(body), 0);
    lengths.writeInt32BE(header.length, 4);
    const socket = net.connect(Number(port), host, () => socket.write(Buffer.concat([lengths, header, Buffer.from(body)])));
    let answer = Buffer.alloc(0);
    socket.on('error', reject);
    socket.on('close', () => reject(new Error(`${host}:${port} closed the connection`)));
    socket.on('data', data => {
      answer = Buffer.concat([answer, data]);
      if (answer.length < 8 || answer.length < 4 + answer.readInt32BE(0)) return;
      const { code: result, remark } = JSON.parse(answer.subarray(8, 8 + answer.readInt32BE(4)));
      if (result === 0) resolve();
      else reject(new Error(`request ${code}: ${result}, ${remark}`));
      socket.destroy();
    });
  });
}

async function create(name, type = 'NORMAL') {
  const topic = `T_${run}_node_${name}`;
  const fields = { topic, defaultTopic: 'TBW102', readQueueNums: 4, writeQueueNums: 4, perm: 6, topicFilterType: 'SINGLE_TAG', topicSysFlag: 0, order: false };
  for (const broker of brokers) await ask(broker, 17, { ...fields, attributes: `+message.type=${type}` });
  return topic;
}

const expect = (right, what) => {
  if (!right) throw new Error(typeof what === 'string' ? what : JSON.stringify(what));
};

// Runs `use` with a started client, and shuts it down.
async function using(client, use) {
  await client.startup();
  try {
    return await use(client);
  } finally {
    await client.shutdown();
  }
}

const producing = (topic, use, checker) => using(new Producer({ ...settings, topic, checker }), use);

// Receives and acknowledges messages until there are `count`.
const received = (topic, expression, count) =>
  using(new SimpleConsumer({ ...settings, consumerGroup: `G${topic}`, subscriptions: new Map([[topic, expression]]), awaitDuration: 5000 }), async consumer => {
    const found = [];
    for (let end = Date.now() + PATIENCE_MS; found.length < count;) {
      expect(Date.now() < end, `${found.length} of ${count} messages came`);
      for (const message of await consumer.receive(32, 30000)) {
        await consumer.ack(message);
        found.push(message);
        end = Date.now() + PATIENCE_MS;
      }
    }
    return found;
  });

// Collects what a push consumer gets until there are `count` deliveries. Messages that begin with "bad" fail the first time.
async function pushed(topic, count, send) {
  const found = [];
  const messageListener = {
    consume(message) {
      const body = message.body.toString();
      found.push(`${body} ${message.deliveryAttempt}`);
      return body.startsWith('bad') && message.deliveryAttempt === 1 ? ConsumeResult.FAILURE : ConsumeResult.SUCCESS;
    },
  };
  const consumer = new PushConsumer({ ...settings, consumerGroup: `G${topic}`, subscriptions: new Map([[topic, '*']]), messageListener });
  await using(consumer, async () => {
    await producing(topic, send);
    for (let seen = -1, end = 0; found.length < count; await new Promise(next => setTimeout(next, 50))) {
      if (found.length > seen) [seen, end] = [found.length, Date.now() + PATIENCE_MS];
      expect(Date.now() < end, `${found.length} of ${count} deliveries: ${found}`);
    }
  });
  return found;
}

const scenarios = {
  async simple() {
    const topic = await create('simple');
    await producing(topic, async producer => {
      for (let n = 0; n < 40; n++) {
        const properties = new Map([['colour', 'red']]);
        const { messageId } = await producer.send({ topic, tag: 'abc'[n % 3], keys: [`key${n}`], properties, body: Buffer.from(String(n)) });
        expect(messageId, 'a receipt has no message id');
      }
    });
    const found = await received(topic, 'a || b', 27);
    const numbers = found.map(message => Number(message.body)).sort((a, b) => a - b);
    expect(String(numbers) === String([...Array(40).keys()].filter(n => n % 3 < 2)), numbers);
    expect(found.every(one => one.properties.get('colour') === 'red' && one.deliveryAttempt === 1 && !one.corrupted), 'a message differs from what was sent');
  },
  async push() {
    const topic = await create('push');
    const bodies = [...Array(20).keys(), 'bad'].map(String);
    const found = await pushed(topic, 22, async producer => {
      for (const body of bodies) await producer.send({ topic, body: Buffer.from(body) });
    });
    const expected = [...bodies.map(body => `${body} 1`), 'bad 2'].sort();
    expect(String(found.sort()) === String(expected), found);
  },
  async ordered() {
    const topic = await create('ordered', 'FIFO');
    const group = { groupName: `G${topic}`, consumeMessageOrderly: true, consumeEnable: true, retryMaxTimes: 16, retryQueueNums: 1 };
    for (const broker of brokers) await ask(broker, 200, {}, JSON.stringify(group));
    const found = await pushed(topic, 30, async producer => {
      for (let n = 10; n < 40; n++) await producer.send({ topic, messageGroup: `group ${n % 3}`, body: Buffer.from(`${n % 3}:${n}`) });
    });
    for (const group of '012') {
      const bodies = found.filter(body => body[0] === group);
      expect(bodies.length === 10 && String(bodies) === String([...bodies].sort()), bodies);
    }
  },
  async delayed() {
    const topic = await create('delayed', 'DELAY');
    let due;
    await producing(topic, async producer => {
      due = new Date(Date.now() + 6000); // after the start, because a message can be recalled only before it is due
      const { recallHandle } = await producer.send({ topic, body: Buffer.from('recalled'), deliveryTimestamp: due });
      await producer.recallMessage(topic, recallHandle);
      await producer.send({ topic, body: Buffer.from('delivered'), deliveryTimestamp: due });
    });
    const found = await received(topic, '*', 1);
    expect(String(found.map(message => message.body)) === 'delivered', found);
    expect(Date.now() >= due.getTime() - 1000, 'the message came too early'); // this client sends whole seconds
  },
  async transactions() {
    const topic = await create('transactions', 'TRANSACTION');
    const checker = { check: async () => TransactionResolution.COMMIT };
    const found = await producing(topic, async producer => {
      for (const body of ['committed', 'rolled back', 'asked']) {
        const transaction = producer.beginTransaction();
        await producer.send({ topic, body: Buffer.from(body) }, transaction);
        if (body === 'committed') await transaction.commit();
        if (body === 'rolled back') await transaction.rollback();
      }
      return received(topic, '*', 2);
    }, checker);
    expect(String(found.map(message => message.body.toString()).sort()) === 'asked,committed', found);
  },
};

(async () => {
  const verdicts = await Promise.all(Object.entries(DEFAULT_TIMEOUTS ? { simple: scenarios.simple } : scenarios).map(async ([name, scenario]) => {
    const began = Date.now();
    try {
      await scenario();
      return `PASS ${name} ${Date.now() - began}`;
    } catch (error) {
      return `FAIL ${name} ${error.stack}`;
    }
  }));
  console.log(verdicts.join('\n'));
  const failed = verdicts.filter(verdict => verdict.startsWith('FAIL')).length;
  console.log(`${verdicts.length - failed} passed, ${failed} failed`);
  process.exit(failed ? 1 : 0); // the client leaves timers behind
})();

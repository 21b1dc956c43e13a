// The Node client of the npm package `ali-ons` with a running cluster.
//
//     main.js NAMESRV
//
// Prints PASS or FAIL for each scenario, and at the end "N passed, N failed".
'use strict';

const net = require('net');
const { Consumer, Producer, Message } = require('ali-ons');

// A wait for a message fails when no message at all has arrived for this long.
const PATIENCE_MS = 90000;

const namesrv = process.argv[2];
const silent = { debug() {}, info() {}, warn() {}, error() {} };
// Each scenario adds an `instanceName`, so that it has a client of its own, like an application.
const { DEFAULT_TIMEOUTS } = process.env;
const settings = { nameSrv: namesrv, accessKeyId: 'none', accessKeySecret: 'none', httpclient: {}, logger: silent };
// The default timeout of 3 s is too short for a busy machine.
if (!DEFAULT_TIMEOUTS) settings.sendMsgTimeout = 30000;

// Sends a request as this client does, with numbers in the header as JSON numbers.
function ask(address, code, extFields) {
  return new Promise((resolve, reject) => {
    const [host, port] = address.split(':');
    const header = Buffer.from(JSON.stringify({ code, flag: 0, language: 'NODE_JS', opaque: 1, version: 121, extFields }));
    const lengths = Buffer.alloc(8);
    lengths.writeInt32BE(4 + header.length, 0);
    lengths.writeInt32BE(header.length, 4);
    const socket = net.connect(Number(port), host, () => socket.write(Buffer.concat([lengths, header])));
    let answer = Buffer.alloc(0);
    socket.on('error', reject);
    socket.on('close', () => reject(new Error(`${address} closed the connection`)));
    socket.on('data', data => {
      answer = Buffer.concat([answer, data]);
      if (answer.length < 8 || answer.length < 4 + answer.readInt32BE(0)) return;
      const body = 8 + answer.readInt32BE(4);
      const { code, remark } = JSON.parse(answer.subarray(8, body));
      if (code === 0) resolve(answer.subarray(body).toString());
      else reject(new Error(`request ${extFields.topic}: code ${code}, ${remark}`));
      socket.destroy();
    });
  });
}

// With this client, the first send does not create a topic.
async function createTopic(topic) {
  const route = JSON.parse(await ask(namesrv, 105, { topic: 'TBW102', acceptStandardJsonOnly: true }));
  for (const { brokerAddrs } of route.brokerDatas) {
    await ask(brokerAddrs[0], 17, { topic, defaultTopic: 'TBW102', readQueueNums: 4, writeQueueNums: 4, perm: 6, topicFilterType: 'SINGLE_TAG', topicSysFlag: 0, order: false });
  }
}

// The tag of a message is the first letter of its body.
async function send(topic, bodies) {
  const producer = new Producer({ ...settings, instanceName: topic, producerGroup: `P_${topic}` });
  await producer.ready();
  for (const body of bodies) {
    const { sendStatus } = await producer.send(new Message(topic, body[0], body));
    if (sendStatus !== 'SEND_OK') throw new Error(`the send of ${body} ended with ${sendStatus}`);
  }
}

// Collects messages of a push consumer until there are `count` bodies. `decide` may ask for a message again.
function consume(topic, expression, count, decide = () => undefined) {
  return new Promise((resolve, reject) => {
    const bodies = [];
    const late = () => reject(new Error(`only ${bodies.length} of ${count} messages came: ${bodies}`));
    let timer = setTimeout(late, PATIENCE_MS);
    const consumer = new Consumer({ ...settings, instanceName: topic, consumerGroup: `G_${topic}`, consumeFromWhere: 'CONSUME_FROM_FIRST_OFFSET' });
    consumer.on('error', () => {}); // it tries again by itself
    consumer.subscribe(topic, expression, async message => {
      clearTimeout(timer);
      timer = setTimeout(late, PATIENCE_MS);
      bodies.push(message.body.toString());
      if (bodies.length === count) {
        clearTimeout(timer);
        resolve(bodies.sort());
      }
      return decide(message);
    });
  });
}

function equal(seen, wanted) {
  if (JSON.stringify(seen) !== JSON.stringify(wanted)) throw new Error(`${seen}, not ${wanted}`);
}

const scenarios = {
  async sync(topic) {
    const bodies = Array.from({ length: 20 }, (_, n) => `sync ${10 + n}`);
    await send(topic, bodies);
    equal(await consume(topic, '*', 20), bodies);
  },
  async tags(topic) {
    await send(topic, [ 'a1', 'b1', 'a2', 'b2' ]);
    equal(await consume(topic, 'b', 2), [ 'b1', 'b2' ]);
  },
  async retry(topic) {
    await send(topic, [ 'again' ]);
    equal(await consume(topic, '*', 2, message => (message.reconsumeTimes > 0 ? undefined : Consumer.ACTION_RETRY)), [ 'again', 'again' ]);
  },
};

(async () => {
  let passed = 0;
  const all = Object.entries(DEFAULT_TIMEOUTS ? { sync: scenarios.sync } : scenarios);
  await Promise.all(all.map(async ([ name, run ]) => {
    const topic = `Node_${name}_${process.pid}`;
    try {
      await createTopic(topic);
      await run(topic);
      console.log(`PASS ${name}`);
      passed += 1;
    } catch (error) {
      console.log(`FAIL ${name}: ${error.message}`);
    }
  }));
  console.log(`${passed} passed, ${all.length - passed} failed`);
  process.exit(passed < all.length ? 1 : 0);
})();

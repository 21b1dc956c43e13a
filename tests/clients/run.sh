#!/usr/bin/env bash
# shellcheck disable=SC2046,SC2206,SC2254 # words are split and matched as patterns on purpose
# Unmodified clients from their registries against a cluster of two masters and one name server: Apache Java client 4.9.8 and
# 5.3.3, Go client, C++ client (over Python), Node client, the 5.x clients for Java, Go, Python, Node and Rust, mqadmin of both versions, Apache's benchmark programs; upstream servers and ours on the same store or in the same group;
# and a dledger group that loses its leader.
#
#   tests/clients/run.sh                  everything
#   tests/clients/run.sh java-4.9.8 go    only these parts: java-4.9.8 java-5.3.3 binary-4.9.8 binary-5.3.3 go python node mqadmin-4.9.8 mqadmin-5.3.3 mqadmin-ours benchmark-4.9.8 benchmark-5.3.3 store-4.9.7 store-5.3.3 replication dledger secured-4.9.8 secured-5.3.3 secured-go users-5.3.3 grpc-java grpc-go grpc-python grpc-node grpc-rust grpc-restart grpc-dledger grpc-fifo grpc-lite
#                                         and those of the directory frameworks: spring-2.3.6 spring-grpc-2.3.1 spring-cloud-2023.0.3.3 alibaba-3.5.8 streams-1.1.1
#   SCENARIOS=sync,pull tests/clients/run.sh java-4.9.8
#   SERVERS=java tests/clients/run.sh     the same with upstream servers (SERVERS_VERSION=4.9.7 or 5.3.3), to check the tests themselves
#   NAMESRV=ours SERVERS=java …           our name server with upstream brokers
#   KEEP=1                                keeps the cluster's directories after a success, too
#   RECORD=1 SERVERS=java SERVERS_VERSION=5.3.3 tests/clients/run.sh mqadmin-5.3.3
#                                         records the expected output of mqadmin 5.3.3; the same for mqadmin-4.9.8
#   UPDATE_DOCS=1 tests/clients/run.sh …  writes the results of these parts into docs/compatibility.md; otherwise a difference is a failure
#   tests/clients/run.sh prepare          only fetches and builds what the tests need besides our servers
#
# No limit depends on the machine's speed: the number of cores limits how many parts run at once, and a wait fails only when nothing has changed for a long time.
set -uo pipefail
{ # the shell reads this block completely before it runs it, so the file may be edited meanwhile
cd "$(dirname "$0")" || exit 2
. ../tools.sh
cache=$ROCKETCLUSTER_CACHE
out=$cache/clients
prepare=
[ "${1:-}" != prepare ] || { prepare=yes; shift; }
frameworks=(spring-2.3.6 spring-grpc-2.3.1 spring-cloud-2023.0.3.3 alibaba-3.5.8 streams-1.1.1) # PROFILE-VERSION of frameworks/pom.xml
parts=("$@")
[ ${#parts[@]} -gt 0 ] || parts=(java-4.9.8 java-5.3.3 binary-4.9.8 binary-5.3.3 go python node mqadmin-4.9.8 mqadmin-5.3.3 mqadmin-ours benchmark-4.9.8 benchmark-5.3.3 store-4.9.7 store-5.3.3 replication dledger secured-4.9.8 secured-5.3.3 secured-go users-5.3.3 grpc-java grpc-go grpc-python grpc-node grpc-rust grpc-restart grpc-dledger grpc-fifo grpc-lite)
servers=${SERVERS:-ours}
[ $# -gt 0 ] || parts+=("${frameworks[@]}")
servers_version=${SERVERS_VERSION:-4.9.7}
work=$out/run-$$
mkdir -p "$work"
began=$SECONDS
has() { local p; for p in "${parts[@]}"; do case $p in $1) return 0 ;; esac; done; return 1; }
say() { printf '%s\n' "$*"; }
now() { printf '[%4d s] %s\n' $((SECONDS - began)) "$*"; }

# ---- clients and other requirements: built once and cached; a stamp file has the checksum of their sources
package() { # package NAME VERSION POM-DIR
  local dir=$out/$1-$2 sum
  sum=$(find "$3" -name '*.java' -o -name pom.xml | sort | xargs cat | sha256sum)
  if [ "$(cat "$dir/stamp" 2>/dev/null)" != "$sum" ]; then
    now "fetching and building $1 $2 with Maven"
    rm -rf "$dir"
    mvn -q -B -f "$3/pom.xml" package -Dclient="$1" -Drocketmq.version="$2" -Dout="$dir" || { say "Maven could not build $1 $2"; return 1; }
    printf '%s\n' "$sum" > "$dir/stamp"
  fi
}
if [ "$servers" = java ]; then # the parts that combine ours with upstream make no sense here
  for i in "${!parts[@]}"; do case ${parts[i]} in store-* | replication | dledger | mqadmin-ours | secured-* | users-* | grpc-* | spring-grpc-* | streams-*) unset 'parts[i]' ;; esac; done
fi
packages=()
for p in "${frameworks[@]}"; do if has "$p"; then packages+=("${p%-*} ${p##*-} frameworks"); fi; done
for v in 4.9.8 5.3.3; do if has "[!s]*-$v" || has "secured-$v" || { [ $v = 5.3.3 ] && has mqadmin-ours; } || has dledger || { [ $v = 4.9.8 ] && { has 'store-*' || has replication; }; }; then packages+=("java $v java"); fi; done
for v in 4.9.7 5.3.3; do
  if has "store-$v" || has replication || { [ $v = 4.9.7 ] && has dledger; } || { [ "$servers" = java ] && [ "$servers_version" = $v ]; }; then packages+=("servers $v java/servers"); fi
done
has_agents() { has grpc-fifo || has grpc-lite; } # these parts use the 5.x clients of four languages
if has_agents || has grpc-java || has grpc-restart || has grpc-dledger; then packages+=("grpc-java 5.2.2 grpc-java"); fi
for p in "${packages[@]+"${packages[@]}"}"; do package $p || exit 1; done
if has go || has dledger || has secured-go; then now "the Go client"; (cd go && go_static build -o "$out/go-clients" .) || { say "go build failed"; exit 1; }; fi
if has_agents || has grpc-go; then now "the 5.x client for Go"; (cd grpc-go && go_static build -o "$out/grpc-go-clients" .) || { say "go build failed"; exit 1; }; fi
if has grpc-rust; then
  now "the 5.x client for Rust"
  cargo build --locked -q --manifest-path grpc-rust/Cargo.toml --target-dir "$out/grpc-rust-target" || { say "cargo could not build the client"; exit 1; }
fi
for p in python node grpc-python grpc-node; do # not every machine has these programs, or a package of the C++ client
  if { has $p || { [[ $p = grpc-* ]] && has_agents; }; } && ! $p/run.sh "$out"; then
    [ "${CI:-}" != true ] || exit 1
    now "skipped: $p"
    for i in "${!parts[@]}"; do case $p:${parts[i]} in "$p:$p" | grpc-*:grpc-fifo | grpc-*:grpc-lite) unset 'parts[i]' ;; esac; done
  fi
done
[ -z "$prepare" ] || { rm -rf "$work"; exit 0; }

open=(--add-opens=java.base/java.nio=ALL-UNNAMED --add-opens=java.base/sun.nio.ch=ALL-UNNAMED --add-opens=java.base/java.lang=ALL-UNNAMED
  --add-opens=java.base/java.util=ALL-UNNAMED -Dio.netty.tryReflectionSetAccessible=true -XX:+UseSerialGC -XX:TieredStopAtLevel=1)

# ---- the cluster: one name server and two masters, each with its own loopback address
pids=() # of the servers that must not end
finish() {
  local p
  for p in "${pids[@]+"${pids[@]}"}" $(cat "$work"/*.pid 2>/dev/null); do kill "$p" 2>/dev/null; done
  for p in "${pids[@]+"${pids[@]}"}"; do wait "$p" 2>/dev/null; done
  for p in $(cat "$work"/*.pid 2>/dev/null); do while kill -0 "$p" 2>/dev/null; do read -rt 0.1 <> <(:) || :; done; done
  for p in $(cat "$work"/home-s*/broker.pid 2>/dev/null); do kill -9 "$p" 2>/dev/null; done
}
trap finish EXIT
trap 'exit 130' INT TERM
net=127.$((100 + $$ / 250 % 100)).$(($$ % 250 + 1))
namesrv_port=29876 # not the standard port, which another server may use on every address
start() { # start NAME COMMAND...
  local name=$1; shift
  "$@" > "$work/$name.log" 2>&1 &
  pids+=($!)
}
alive() { # fails with a message if a server has ended
  local p; for p in "${pids[@]}"; do
    kill -0 "$p" 2>/dev/null || { say "a server ended early:"; tail -n 20 "$work"/*.log; exit 1; }
  done
}
still=300 longest=1800 # longest time in seconds without a change of any log or store, and longest time in all
kill_and_wait() { # kill_and_wait PID: returns when its ports and locks are free
  kill -9 "$1"
  while kill -0 "$1" 2>/dev/null; do read -rt 0.1 <> <(:) || :; done
}
wait_for() { # wait_for WHAT COMMAND...: waits until COMMAND succeeds; fails when no log or store has grown for long
  local what=$1 from=$SECONDS grew=$SECONDS look=$SECONDS size='' grown; shift
  until "$@" >/dev/null 2>&1; do
    if [ $SECONDS -ge $look ]; then
      look=$((SECONDS + 5)) grown=$(du -s --apparent-size "$work" 2>/dev/null)
      [ "$grown" = "$size" ] || size=$grown grew=$SECONDS
    fi
    [ $((SECONDS - grew)) -lt $still ] && [ $((SECONDS - from)) -lt $longest ] || { say "still waiting for $what"; tail -n 20 "$work"/*.log; exit 1; }
    alive
    read -rt 0.1 <> <(:) || :
  done
  alive
}
listens() { (exec 3<>"/dev/tcp/$1/$2"); }
broker_conf() { # broker_conf NAME ADDRESS PORT
  cat <<CONF
brokerClusterName=clients
brokerName=$1
brokerId=0
brokerRole=ASYNC_MASTER
flushDiskType=ASYNC_FLUSH
brokerIP1=$2
listenPort=$3
namesrvAddr=$namesrv
storePathRootDir=$work/$1
storePathCommitLog=$work/$1/commitlog
transactionCheckInterval=5000
recallMessageEnable=true
enablePropertyFilter=true
CONF
}
start_namesrv() { # start_namesrv ADDRESS [NAME]: starts our name server
  local name=${2:-namesrv}
  printf 'listenPort=29876\nhttpPort=29877\nbindAddress=%s\nkvConfigPath=%s\nconfigStorePath=%s\n' "$1" "$work/$name-kvConfig.json" "$work/$name.properties" > "$work/$name.conf"
  start "$name" "$bin/mqnamesrv" -c "$work/$name.conf"
  wait_for "the name server" listens "$1" $namesrv_port
}
bin=${ROCKETCLUSTER_BIN:-}
if [ -z "$bin" ] && [ "$servers${NAMESRV:-}" != java ]; then
  now "building the servers"
  (cd ../.. && cargo build --profile system --locked -q -p namesrv -p broker $(! has mqadmin-ours || echo -p rocketctl)) || exit 1
  bin=$(cd ../.. && cargo metadata --format-version 1 --no-deps | sed 's/.*"target_directory":"\([^"]*\)".*/\1/')/system
fi
# Our broker and upstream in one group, each as master and as slave, and the migration of a running cluster.
with_upstream() { UPSTREAM_SERVERS=$out ROCKETCLUSTER_BIN=$bin "$suite"; }
if has replication; then
  now "the scenarios of ours and upstream in one group, and with users"
  suite=$(../suite.sh upstream) || exit 1
fi
jvm() { # jvm VERSION CLASS OPTIONS...: starts an upstream server
  local version=$1; shift
  exec java "${open[@]}" --add-exports=java.base/jdk.internal.ref=ALL-UNNAMED -Xms256m -Xmx512m -XX:MaxDirectMemorySize=1g -Duser.home="$work" -Drocketmq.home.dir="$work" \
    -cp "$out/servers-$version/lib/*" "$@"
}
if [ "$servers" = java ] || has 'store-*' || has replication || has dledger; then
  mkdir -p "$work/conf"
  for f in logback_namesrv logback_broker logback_tools rmq.namesrv.logback rmq.broker.logback; do
    printf '<configuration><root level="OFF"/></configuration>\n' > "$work/conf/$f.xml"
  done
fi
if [ "$servers" = java ]; then
  if [ "${NAMESRV:-}" = ours ]; then
    namesrv=$net.1:$namesrv_port
    start_namesrv $net.1
  else
    namesrv_port=19876
    namesrv=127.0.0.1:$namesrv_port
    printf 'listenPort=%s\n' $namesrv_port > "$work/namesrv.conf"
    start namesrv jvm "$servers_version" org.apache.rocketmq.namesrv.NamesrvStartup -c "$work/namesrv.conf"
    wait_for "the name server" listens 127.0.0.1 $namesrv_port
  fi
  port=20911
  for b in broker-a broker-b; do
    { broker_conf $b 127.0.0.1 $port; printf 'enableLmq=true\nenableMultiDispatch=true\nmappedFileSizeCommitLog=67108864\nhaListenPort=%s\n' $((port + 5)); } > "$work/$b.conf"
    start $b jvm "$servers_version" org.apache.rocketmq.broker.BrokerStartup -c "$work/$b.conf"
    port=$((port + 100))
  done
else
  namesrv=$net.1:$namesrv_port
  start_namesrv $net.1
  n=11
  for b in broker-a broker-b; do
    { broker_conf $b $net.$n 30911; printf 'enableLmq=true\nenableMultiDispatch=true\nhttpPort=30913\ngrpcServerPort=38081\nbindAddress=%s\n' $net.$n; } > "$work/$b.conf"
    start $b "$bin/mqbroker" -c "$work/$b.conf"
    n=$((n + 1))
  done
fi
client() { # client VERSION ARGUMENTS...: runs our test program with one version of the Apache client
  local version=$1; shift
  java "${open[@]}" -Xmx768m -Duser.home="$work" -Drocketmq.client.logRoot="$work/rocketmqlogs" -Drocketmq.client.localOffsetStoreDir="$work/offsets-$version" \
    -Drocketmq.client.logUseSlf4j=false $([ "$servers" = java ] || echo -Drocketcluster.servers=true) ${jvm_extra:-} -cp "$out/java-$version/lib/*" rocketcluster.clients.Main "$@" --namesrv "$namesrv"
}
cluster_table() { # cluster_table NAMESRV: prints the registered brokers, using request 106
  exec 3<>"/dev/tcp/${1%:*}/${1#*:}" || return 1
  local header='{"code":106,"flag":0,"language":"JAVA","opaque":1,"serializeTypeCurrentRPC":"JSON","version":409}'
  printf "\\x00\\x00\\x00\\x$(printf %02x $((${#header} + 4)))\\x00\\x00\\x00\\x$(printf %02x ${#header})%s" "$header" >&3
  local length; length=$(timeout 60 head -c 4 <&3 | od -An -tu4 --endian=big)
  timeout 60 head -c "${length:-0}" <&3 | tr -d '\0'
  exec 3>&-
}
registered() { # succeeds when both masters are registered
  case $(cluster_table "$namesrv") in *broker-a*broker-b* | *broker-b*broker-a*) return 0 ;; esac
  return 1
}
# The output of mqadmin depends on everything in the cluster, so each of its parts has its own cluster: a master with a slave, and another master.
admin_cluster() { # admin_cluster PART NUMBER
  local part=$1 base=$((51 + 10 * $2)) port=$((23911 + 400 * $2)) broker name id host
  if [ "$servers" = java ]; then
    admin_namesrv[$part]=127.0.0.1:$((19976 + $2))
    printf 'listenPort=%s\n' "${admin_namesrv[$part]#*:}" > "$work/$part.conf"
    start "$part-namesrv" jvm "$servers_version" org.apache.rocketmq.namesrv.NamesrvStartup -c "$work/$part.conf"
  else
    admin_namesrv[$part]=$net.$base:$namesrv_port
    start_namesrv $net.$base "$part-namesrv"
  fi
  for broker in broker-a:0:ASYNC_MASTER broker-a:1:SLAVE broker-b:0:ASYNC_MASTER; do
    IFS=: read -r name id role <<< "$broker"
    base=$((base + 1)) port=$((port + 10)) host=$net.$base
    [ "$servers" != java ] || host=127.0.0.1
    { namesrv=${admin_namesrv[$part]} broker_conf "$name" "$host" $port | grep -vE '^(brokerId|brokerRole|storePath|transactionCheckInterval|recallMessageEnable|enablePropertyFilter)'
      printf '%s\n' "brokerId=$id" "brokerRole=$role" haListenPort=$((port + 5)) "storePathRootDir=$work/$part/$name-$id" "storePathCommitLog=$work/$part/$name-$id/commitlog" mappedFileSizeCommitLog=67108864
      echo enablePropertyFilter=false # the default of upstream
      [ "$servers" = java ] || printf 'httpPort=0\nbindAddress=%s\n' "$host"
    } > "$work/$part-$base.conf"
    if [ "$servers" = java ]; then start "$part-$base" jvm "$servers_version" org.apache.rocketmq.broker.BrokerStartup -c "$work/$part-$base.conf"
    else start "$part-$base" "$bin/mqbroker" -c "$work/$part-$base.conf"; fi
  done
}
admin_registered() { # all three addresses are in the name server's table
  [ "$(cluster_table "${admin_namesrv[$1]}" | grep -oE '"[0-9.]+:[0-9]+"' | sort -u | wc -l)" = 3 ]
}
declare -A admin_namesrv=()
n=0
for p in mqadmin-4.9.8 mqadmin-5.3.3 mqadmin-ours; do if has $p; then admin_cluster $p $n; fi; n=$((n + 1)); done
for p in "${!admin_namesrv[@]}"; do wait_for "the brokers of $p" admin_registered "$p"; done
wait_for "the brokers to register" registered
now "cluster of two masters ($servers$([ "$servers" = java ] && echo " $servers_version")) registered at $namesrv; logs and data in $work"

# ---- the parts. Each part runs one or two Java virtual machines and waits half of its time, so two parts run for each core.
turns=$((2 * $(nproc)))
mkfifo "$work/turns" && exec 7<> "$work/turns" || exit 1
for ((i = 0; i < turns; i++)); do echo >&7; done
failed=0 passed=0 broken=()
declare -A running=()
part() { # part NAME COMMAND...: runs a part in the background when there is room, and keeps its output
  local name=$1; shift
  read -ru 7 _
  now "$name"
  (
    trap 'echo $? > "$work/$name.rc"; echo >&7' EXIT
    "$@" > "$work/$name.out" 2> "$work/$name.err"
  ) &
  running[$name]=$!
}
# Reads the output of a finished part. Each of its commands ends with "N passed, N failed"; if there is no such line, the part itself failed.
collect() {
  local name=$1 closing p f
  wait "${running[$name]}"
  grep -E '^(PASS|FAIL) |^    ' "$work/$name.out" | sed "s/^\(PASS\|FAIL\) /\1 $name: /"
  closing=$(awk '/^[0-9]+ passed, [0-9]+ failed$/ { p += $1; f += $3; n++ } END { if (n) print p " passed, " f " failed" }' "$work/$name.out")
  read -r p _ f _ <<< "${closing:-0 passed, 1 failed}"
  [ -n "$closing" ] || { say "FAIL $name: ended without its closing line, exit code $(cat "$work/$name.rc" 2>/dev/null)"; tail -n 20 "$work/$name.err"; }
  passed=$((passed + p)) failed=$((failed + f))
  [ "$f" -eq 0 ] || broken+=("$name")
  if [ "$f" -eq 0 ]; then echo passes; else echo fails; fi > "$work/$name.result"
}
# Compares the output of all commands of mqadmin, or of "rocketctl mqadmin", which prints the same as version 5.3.3.
commands() { # commands PART
  local version=${1#*-} namesrv=${admin_namesrv[$1]} texts=$PWD/mqadmin program=
  [ "$version" != ours ] || version=5.3.3 program=$bin/rocketctl
  mkdir -p "$work/$1/home" && cd "$work/$1/home" || return # some commands create files in their working directory
  client "$version" mqadmin --dir "$work/$1/home" --text "$texts/$version.txt" --record "${RECORD:-}" --program "$program" --only "${COMMANDS:-}"
}
grpc=($net.11:30911:38081 $net.12:30911:38081) # what the 5.x clients need to know of the brokers
[ "$servers" != java ] || grpc=(127.0.0.1:20911:0 127.0.0.1:21011:0)
begin() { # starts these parts if they are selected
  local name
  for name in "$@"; do
    has "$name" || continue
    case $name in
      java-*) part "$name" client "${name#*-}" scenarios --only "${SCENARIOS:-}" --suffix "j${DEFAULT_TIMEOUTS:+d}${name//[^0-9]/}" ;;
      binary-*) jvm_extra=-Drocketmq.serialize.type=ROCKETMQ part "$name" client "${name#*-}" scenarios --suffix "b${name//[^0-9]/}" \
        --only "${SCENARIOS:-sync,async,batch,pull,tags,delay-levels,query-by-id-and-key,offset-search,refusals}" ;;
      spring-* | alibaba-*) part "$name" java "${open[@]}" -Xmx512m -Duser.home="$work" -jar "$out/$name/lib/rocketcluster-clients.jar" "$namesrv" "${grpc[@]}" ;;
      streams-*) part "$name" streams "$name" ;;
      go) part go "$out/go-clients" -namesrv "$namesrv" -only "${SCENARIOS:-}" ;;
      python | node) HOME=$work part "$name" "$name/run.sh" "$out" "$namesrv" ;;
      grpc-java) part "$name" java -Xmx512m -Duser.home="$work" -cp "$out/grpc-java-5.2.2/lib/*" rocketcluster.clients.Grpc "${grpc[@]}" ;;
      grpc-go) HOME=$work part "$name" "$out/grpc-go-clients" "${grpc[@]}" ;;
      grpc-restart) part "$name" killed "$name" broker-r $net.31 ;;
      grpc-dledger) part "$name" killed "$name" broker-e $net.41 $net.42 $net.43 ;;
      grpc-fifo) HOME=$work part "$name" python3 grpc-order/main.py "$out" fifo "${grpc[@]}" ;;
      grpc-lite) HOME=$work part "$name" lite_failover ;;
      grpc-rust) HOME=$work part "$name" "$out/grpc-rust-target/debug/grpc-rust-clients" "${grpc[@]}" ;;
      grpc-python | grpc-node) HOME=$work part "$name" "$name/run.sh" "$out" "${grpc[@]}" ;;
      mqadmin-*) part "$name" commands "$name" ;;
      benchmark-*) part "$name" benchmark "${name#*-}" ;;
      store-*) part "$name" exchange "${name#*-}" ;;
      replication) part "$name" with_upstream ;;
      dledger) part "$name" elected ;;
      secured-*) part "$name" secured "${name#*-}" ;;
      users-*) part "$name" users "${name#*-}" ;;
    esac
  done
}
end() { # waits for these parts and prints their output in order
  local name
  for name in "$@"; do [ -z "${running[$name]:-}" ] || collect "$name"; done
}
# Apache's own Producer and Consumer, until both send and receive messages. They use the binary header, and print a line every 10 s with the number of failures so far.
benchmark() {
  local version=$1 good=0 bad=0 topic=Benchmark_$$_${1//./} java=(java "${open[@]}" -Xmx512m -Duser.home="$work" -Drocketmq.client.logRoot="$work/rocketmqlogs" -cp "$out/java-$1/lib/*") a b
  client "$version" topic --topic "$topic" --queues 8 || return
  "${java[@]}" org.apache.rocketmq.example.benchmark.Consumer -t "$topic" -g "G_$topic" -p false -n "$namesrv" > "$work/consumer-$version.log" 2>&1 & a=$!
  "${java[@]}" org.apache.rocketmq.example.benchmark.Producer -t "$topic" -w 8 -s 1024 -n "$namesrv" > "$work/producer-$version.log" 2>&1 & b=$!
  verdict producer "$work/producer-$version.log" 'Send TPS: [1-9]' '(Send|Response) Failed: [0-9]+' "$b"
  verdict consumer "$work/consumer-$version.log" 'TPS: [1-9]' '(FAIL|[Ff]ail|fail count): [0-9]+' "$a"
  kill "$a" "$b"; wait "$a" "$b"
  # One in ten messages is decided when the broker asks. It must ask about no other one, and about none twice.
  "${java[@]}" org.apache.rocketmq.example.benchmark.TransactionProducer -t "$topic" -w 4 -i 5 -s 1024 -su 0.1 -cu 0.1 -n "$namesrv" > "$work/transactions-$version.log" 2>&1 & a=$!
  verdict transactions "$work/transactions-$version.log" ' [Cc]heck: ?[1-9]' '(Failed|[Uu]nexpectedCheck|[Dd]uplicatedCheck): ?[0-9]+' "$a"
  kill "$a"; wait "$a"
  echo "$good passed, $bad failed"
}
# Succeeds if messages flow and nothing has failed. On a slow core, sends may exceed the program's timeout of 3 s while the virtual machine warms up. Then it is enough
# that nothing has failed since the previous line.
moves_well() { # moves_well LOG MOVES FAILURES
  local lines; mapfile -t lines < <(grep -E "$2" "$1" | tail -n 2 | while read -r line; do grep -oE "$3" <<< "$line" | paste -sd ' '; done)
  [ ${#lines[@]} -gt 0 ] && ! grep -E Exception "$1" | grep -qvE 'Timeout|TooMuchRequest' && { ! [[ ${lines[-1]} =~ [1-9] ]] || { [ ${#lines[@]} = 2 ] && [ "${lines[0]}" = "${lines[1]}" ]; }; }
}
verdict() { # verdict NAME LOG MOVES FAILURES PID
  until moves_well "$2" "$3" "$4"; do
    if ! kill -0 "$5" 2>/dev/null || [ "$(grep -c TPS: "$2")" -gt 30 ]; then echo "FAIL benchmark $1: $(grep -m 1 Exception "$2") $(tail -n 1 "$2")"; bad=$((bad + 1)); return; fi
    read -rt 0.5 <> <(:) || :
  done
  echo "PASS benchmark $1: $(grep -E "$3" "$2" | tail -n 1)"; good=$((good + 1))
}
# The steps of docs/migration.md, with our broker and upstream taking turns on one directory. Each must find the messages of the other, including delayed ones, after
# orderly stops, after kill -9 and after retention.
documented() { # documented NAME: prints the commands with this mark in docs/migration.md
  awk -v mark="<!-- tests/clients: $1 -->" '$0 ~ mark { found = 1 } found && /^ *```$/ { exit } inside { sub(/^   /, ""); print } found && /^ *```sh$/ { inside = 1 }' ../../docs/migration.md
}
follow() { # follow NAME: runs these commands in the broker's directory
  local commands; commands=$(documented "$1")
  [ -n "$commands" ] || { echo "docs/migration.md has no commands for $1" >&2; return 1; }
  (cd "$home" && exec env PATH="$bin:$PATH" timeout $longest bash -eu -c "$commands")
}
committed() { # committed STORE TOPICS FILLING: succeeds when the last committed offset is on disk
  grep -Ezq "\"$2_5@G_$2_$3\":[^}]*3\"?:10" "$1/config/consumerOffset.json"
}
exchange() { # exchange VERSION
  local number=0 times=; [ "$1" = 4.9.7 ] || number=1 times=yes
  local version=$1 home=$work/home-s$1 address=$net.$((13 + number)) port=$((31911 + 200 * number)) seen='' cut='' step kind fill how retain line store=$work/broker-s$1
  local namesrv=$net.2:$namesrv_port good=0 bad=0
  mkdir -p "$home/bin" "$home/conf"
  { broker_conf "broker-s$version" "$address" $port
    printf 'httpPort=%s\nbindAddress=%s\nhaListenPort=%s\n' $((port + 2)) "$address" $((port + 1))
    # Small files, so that there are several. Retention does not delete them by itself.
    printf 'mappedFileSizeCommitLog=2097152\nmappedFileSizeConsumeQueue=40000\nmaxHashSlotNum=5000\nmaxIndexNum=12000\n'
    # Upstream refuses requests that waited 200 ms for a thread, which can happen on a busy machine.
    printf 'waitTimeMillsInSendQueue=10000\ndiskMaxUsedSpaceRatio=95\ncleanFileForciblyEnable=false\nfileReservedTime=1\ndeleteWhen=%02d\n' $((($(date +%-H) + 12) % 24))
  } > "$home/conf/broker.conf"
  # The scripts in the directory bin of Apache's distribution.
  { declare -p open out work; declare -f jvm; printf 'echo $$ > broker.pid\njvm %s org.apache.rocketmq.broker.BrokerStartup "$@"\n' "$version"; } > "$home/bin/run"
  echo 'exec bash bin/run "$@"' > "$home/bin/mqbroker"
  echo 'kill "$(cat broker.pid)"; while kill -0 "$(cat broker.pid)" 2> /dev/null; do read -rt 0.1 <> <(:) || :; done' > "$home/bin/mqshutdown.bash"
  echo 'exec bash bin/mqshutdown.bash' > "$home/bin/mqshutdown"
  for step in java:A:stop ours:B:kill java:C:kill ours:D:stop:yes java:E:stop ours::stop; do
    IFS=: read -r kind fill how retain <<< "$step"
    [ -z "$retain" ] || touch -d '2 hours ago' "$store"/commitlog/* # all files are expired
    if [ "$kind" = ours ]; then follow check && follow start; else follow start-java; fi || { bad=$((bad + 1)); break; }
    line=$(client 4.9.8 store --topic "Store_${version//./}_$$" --name "broker-s$version" --broker "$address:$port" --state "$store.state" \
      --seen "$seen" --cut "$cut" --fill "$fill" --retain "$retain" --times "$times" | grep -E '^(PASS|FAIL) ') || line=${line:-FAIL ended early}
    echo "${line%% *} $kind broker on the directory: ${line#* }"
    case $line in PASS*) good=$((good + 1)) ;; *) bad=$((bad + 1)); break ;; esac
    if [ "$how" = kill ]; then
      # Committed offsets are saved every few seconds. A kill may lose the last ones, but no message.
      wait_for "the offsets on disk" committed "$store" "Store_${version//./}_$$" "$fill"
      kill_and_wait "$(cat "$home/broker.pid")"
    elif [ "$kind" = ours ]; then follow stop
    else follow stop-java; fi
    [ -z "$retain" ] || { cut=$seen seen=; }
    seen=$seen${fill:+${seen:+,}$fill}
  done
  echo "$good passed, $bad failed"
}
# Three members of a group, each with its own loopback address.
start_members() { # start_members GROUP NAMESRV FIRST: the last number of the first address
  local k address peers=
  for k in 0 1 2; do peers=$peers${peers:+;}n$k-$net.$(($3 + k)):30951; done
  for k in 0 1 2; do
    address=$net.$(($3 + k))
    printf '%s\n' brokerClusterName=elected "brokerName=$1" "brokerIP1=$address" "bindAddress=$address" listenPort=30911 httpPort=30913 "namesrvAddr=$2" \
      "storePathRootDir=$work/$1$k" enableDLegerCommitLog=true "dLegerGroup=$1" "dLegerPeers=$peers" dLegerSelfId=n$k slaveReadEnable=true grpcServerPort=38081 \
      recallMessageEnable=true enableLmq=true enableMultiDispatch=true > "$work/$1$k.conf"
    start_mortal "$1$k"
  done
  wait_for "a master of the three" master "$1" "$2"
}
start_mortal() { # start_mortal NAME: starts a broker that is killed on purpose, so its end is not a failure
  "$bin/mqbroker" -c "$work/$1.conf" >> "$work/$1.log" 2>&1 &
  echo $! > "$work/$1.pid"
  disown $! # otherwise the shell would report its end
}
master() { # master BROKER NAMESRV: prints the address of the registered master, or fails
  cluster_table "$2" | grep -oE "\"$1\":\{[^}]*\{[^}]*" | grep -oE '[{,]"?0"?:"[0-9.]+' | grep -oE '[0-9.]+$'
}
await_master() { # await_master BROKER NAMESRV: the same, but waits for the end of an election
  until master "$@"; do wait_for "a master of $1" master "$@" >&2; done
}
# A group of upstream with a DLedger log, and our dledger group as the second cluster to which it is migrated.
start_old_group() {
  start_namesrv $net.4 namesrv-o
  printf '%s\n' brokerClusterName=old brokerName=broker-o brokerIP1=127.0.0.1 listenPort=28911 haListenPort=28916 "namesrvAddr=$net.4:$namesrv_port" "storePathRootDir=$work/broker-o" \
    mappedFileSizeCommitLog=67108864 waitTimeMillsInSendQueue=10000 enableDLegerCommitLog=true dLegerGroup=broker-o dLegerPeers=n0-127.0.0.1:28951 dLegerSelfId=n0 > "$work/broker-o.conf"
  start broker-o jvm 4.9.7 org.apache.rocketmq.broker.BrokerStartup -c "$work/broker-o.conf"
}
has_topic() { grep -qE '"writeQueueNums": ?4' <<< "$(cd "$home" && sh bin/mqadmin topicRoute -n "$NEW" -t "$1")"; }
# The commands of docs/migration.md for this migration: create the topics on the second cluster, and wait until the consumers have read everything from the first.
moves() {
  local OLD=$net.4:$namesrv_port NEW=$net.3:$namesrv_port NEW_CLUSTER=elected home=$work/home-d topic=Old_$$ worker good=0 bad=0
  export OLD NEW NEW_CLUSTER
  mkdir -p "$home/bin"
  { declare -p open out work; printf 'exec java "${open[@]}" -Duser.home="$work" -Drocketmq.home.dir="$work" -Drocketmq.client.logRoot="$work/rocketmqlogs" -cp "$out/java-4.9.8/lib/*" org.apache.rocketmq.tools.command.MQAdminStartup "$@"\n'; } > "$home/bin/run"
  echo 'exec bash bin/run "$@"' > "$home/bin/mqadmin"
  namesrv=$OLD servers=java client 4.9.8 work --topic "$topic" --messages 300 > "$work/dledger-work.log" 2>&1 & worker=$!
  wait_for "messages on the old group" grep -q '^sent$' "$work/dledger-work.log"
  follow dledger-topics > "$work/dledger-topics.log"
  if has_topic "$topic"; then echo "PASS moved $topic"; good=$((good + 1)); else echo "FAIL moved: $topic is not on the second cluster"; bad=$((bad + 1)); fi
  if follow dledger-drained > "$work/dledger-drained.log" && wait $worker; then echo "PASS drained after $(paste -sd ' ' "$work/dledger-drained.log")"; good=$((good + 1))
  else echo "FAIL drained: $(tail -n 1 "$work/dledger-work.log")"; bad=$((bad + 1)); fi
  echo "$good passed, $bad failed"
}
old_one() { [[ $(cluster_table "$net.4:$namesrv_port") = *broker-o* ]]; }
# Unmodified clients use a dledger group while it loses its master.
elected() {
  local namesrv=$net.3:$namesrv_port k failover pids_of=
  for k in 0 1 2; do pids_of=$pids_of${pids_of:+,}$net.$((21 + k)):30911=$(cat "$work/broker-d$k.pid"); done
  "$out/go-clients" -namesrv "$namesrv" > "$work/dledger-go.out" & k=$!
  jvm_extra=-Drocketcluster.elected=true client 5.3.3 scenarios --only "${SCENARIOS:-}" --suffix d533
  wait $k
  cat "$work/dledger-go.out"
  client 4.9.8 failover --name broker-d --pids "$pids_of" & failover=$!
  while kill -0 $failover 2>/dev/null; do # the killed member comes back, as on Kubernetes
    for k in 0 1 2; do kill -0 "$(cat "$work/broker-d$k.pid")" 2>/dev/null || start_mortal broker-d$k; done
    read -rt 0.5 <> <(:) || :
  done
  moves
}
# The 5.x client for Java sends and receives 10,000 messages, while its broker is killed and restarted (broker-r), or while a dledger group loses its master (broker-e).
start_restarted() {
  { namesrv=$net.5:$namesrv_port broker_conf broker-r $net.31 30911; printf '%s\n' httpPort=0 "bindAddress=$net.31" grpcServerPort=38081; } > "$work/broker-r0.conf"
  start_mortal broker-r0
  wait_for "the broker that is restarted" master broker-r $net.5:$namesrv_port
}
half_way() { grep -q '^half$' "$work/$1.out" || ! kill -0 "$2"; } # half_way PART PID
killed() { # killed PART BROKER ADDRESS...: the addresses of all members
  local part=$1 broker=$2 first number=0 at brokers=() address client
  shift 2
  first=$(await_master "$broker" $net.5:$namesrv_port) || return
  brokers=("$first:30911:38081")
  for address in "$@"; do
    if [ "$address" = "$first" ]; then at=$number; else brokers+=("$address:30911:38081"); fi
    number=$((number + 1))
  done
  java "${open[@]}" -Xmx512m -Duser.home="$work" -Drocketcluster.killed="$work/$part.killed" -cp "$out/grpc-java-5.2.2/lib/*" rocketcluster.clients.Grpc "${brokers[@]}" & client=$!
  kill_half_way "$part" $client "$broker$at" "$([ $# -gt 1 ] || echo again)"
}
kill_half_way() { # kill_half_way PART CLIENT-PID NAME [again]: kills a broker after the client has printed "half", and waits for the client
  wait_for "half of the messages" half_way "$1" "$2"
  kill_and_wait "$(cat "$work/$3.pid")"
  [ -z "$4" ] || start_mortal "$3"
  touch "$work/$1.killed"
  wait "$2"
}
# Lite consumers of four languages on a single master (broker-k) and a dledger group (broker-l), whose master is killed and comes back.
lite_failover() {
  local first client
  wait_for "the single master" master broker-k $net.6:$namesrv_port
  first=$(await_master broker-l $net.6:$namesrv_port) || return
  python3 grpc-order/main.py "$out" lite $net.44:30911:38081 "$first:30911:38081" "$work/grpc-lite.killed" & client=$!
  kill_half_way grpc-lite $client "broker-l$((${first##*.} - 45))" again
}
# A job of rocketmq-streams on two masters of its own, which are killed and restarted between two runs of the job.
streams() { # streams PART
  local part=$1 namesrv=$net.8:$namesrv_port n client
  for n in 111 112; do
    { broker_conf broker-w$n $net.$n 30911; printf '%s\n' httpPort=0 "bindAddress=$net.$n"; } > "$work/broker-w$n.conf"
    start_mortal broker-w$n
    wait_for "the brokers of $part" master broker-w$n "$namesrv"
  done
  mkdir -p "$work/$part"
  java "${open[@]}" -Xmx512m -Duser.home="$work" -Djava.io.tmpdir="$work/$part" -Drocketcluster.killed="$work/$part.killed" -jar "$out/$part/lib/rocketcluster-clients.jar" \
    "$namesrv" "$net".{111,112}:30911:0 & client=$!
  wait_for "the first counts" half_way "$part" $client
  for n in 111 112; do kill_and_wait "$(cat "$work/broker-w$n.pid")"; start_mortal broker-w$n; done
  touch "$work/$part.killed"
  wait $client
}
# Brokers with access control. Java's clients use TLS, and their broker refuses connections without it; the Go client 2.1.2 has no TLS.
user=administrator secret=a-long-secret
start_secured() { # start_secured PART NUMBER MODE
  local home=$work/$1 host=$net.$((91 + 2 * $2))
  mkdir -p "$home/conf"
  printf 'accounts:\n- accessKey: %s\n  secretKey: %s\n  admin: true\n' $user $secret > "$home/conf/plain_acl.yml"
  printf 'accessKey: %s\nsecretKey: %s\n' $user $secret > "$home/conf/tools.yml"
  printf 'tls.server.mode=%s\n' "$3" > "$home/conf/tls.properties"
  printf '<configuration><root level="OFF"/></configuration>\n' > "$home/conf/logback_tools.xml"
  start_namesrv "$host" "$1-namesrv"
  host=$net.$((92 + 2 * $2))
  { namesrv=${host%.*}.$((91 + 2 * $2)):$namesrv_port broker_conf "$1" "$host" 32911; printf '%s\n' httpPort=0 "bindAddress=$host" aclEnable=true "tlsConfigFile=$home/conf/tls.properties"; } > "$home/conf/broker.conf"
  start "$1" "$bin/mqbroker" -c "$home/conf/broker.conf"
}
has_secured() { case $(cluster_table "$1") in *secured-*) return 0 ;; esac; return 1; }
secured() { # secured VERSION|go
  local name=secured-$1 number=0 good=0 bad=0 broker only=sync,async,oneway,batch,tags,ordered
  case $1 in 5.3.3) number=1 ;; go) number=2 ;; esac
  local namesrv=$net.$((91 + 2 * number)):$namesrv_port
  broker=$net.$((92 + 2 * number)):32911
  wait_for "the registration of $name" has_secured "$namesrv"
  if [ "$1" = go ]; then "$out/go-clients" -namesrv "$namesrv" -only $only -access-key $user -secret-key $secret; return; fi
  jvm_extra="-Dtls.enable=true -Drocketcluster.accessKey=$user -Drocketcluster.secretKey=$secret" client "$1" scenarios --only $only --suffix "s${1//./}"
  [ "$1" = 4.9.8 ] || return
  # The commands for accounts, which only 4.9 has.
  while IFS='|' read -r expected command; do
    # shellcheck disable=SC2086
    if java "${open[@]}" -Dtls.enable=true -Duser.home="$work" -Drocketmq.home.dir="$work/$name" -Drocketmq.client.logRoot="$work/rocketmqlogs" -cp "$out/java-4.9.8/lib/*" \
      org.apache.rocketmq.tools.command.MQAdminStartup $command -b "$broker" > "$work/$name.tool" 2>&1 < /dev/null && grep -q "$expected" "$work/$name.tool"; then
      echo "PASS $command"; good=$((good + 1))
    else echo "FAIL $command: $(grep -v '^$' "$work/$name.tool" | head -3 | paste -sd ' ')"; bad=$((bad + 1)); fi
  done << 'COMMANDS'
create or update plain access config to .* success|updateAclConfig -a newcomer -s secret-of-it -i PUB -t own=SUB
plain_acl.yml .* 1 |clusterAclConfigVersion
update global white remote addresses to .* success|updateGlobalWhiteAddr -g 10.10.103.*
delete plain access config account .* success|deleteAccessConfig -a newcomer
COMMANDS
  echo "$good passed, $bad failed"
}
# Brokers with the users of 5.3: a master with a slave, and another master. Scripts use the commands for users in this form.
start_users() { # start_users PART
  local home=$work/$1 host=$net.97 broker name id
  mkdir -p "$home/conf"
  printf 'accessKey: %s\nsecretKey: %s\n' $user $secret > "$home/conf/tools.yml"
  printf '<configuration><root level="OFF"/></configuration>\n' > "$home/conf/logback_tools.xml"
  start_namesrv "$host" "$1-namesrv"
  for broker in 98:users-a:0 99:users-a:1 100:users-b:0; do
    IFS=: read -r host name id <<< "$broker"
    { namesrv=$net.97:$namesrv_port broker_conf "$name" "$net.$host" 32911 | grep -vE '^(brokerId|brokerRole|storePath)'
      [ "$id" = 0 ] || echo brokerRole=SLAVE
      printf '%s\n' "brokerId=$id" "storePathRootDir=$home/$name-$id" httpPort=0 "bindAddress=$net.$host" authenticationEnabled=true authorizationEnabled=true
      printf 'innerClientAuthenticationCredentials={"accessKey":"%s","secretKey":"%s"}\n' $user $secret
    } > "$home/conf/$host.conf"
    start "$1-$host" "$bin/mqbroker" -c "$home/conf/$host.conf"
  done
}
has_users() { case $(cluster_table "$1") in *'"1":'*users-b* | *users-b*'"1":'*) return 0 ;; esac; return 1; }
users() { # users VERSION
  local name=users-$1 good=0 bad=0 namesrv=$net.97:$namesrv_port a=$net.98:32911 b=$net.100:32911 expected command
  wait_for "the registration of $name" has_users "$namesrv"
  jvm_extra="-Drocketcluster.accessKey=$user -Drocketcluster.secretKey=$secret" client "$1" scenarios --only sync,batch,tags --suffix "u${1//./}"
  while IFS='|' read -r expected command; do
    # shellcheck disable=SC2086
    if java "${open[@]}" -Duser.home="$work" -Drocketmq.home.dir="$work/$name" -Drocketmq.client.logRoot="$work/rocketmqlogs" -cp "$out/java-$1/lib/*" \
      org.apache.rocketmq.tools.command.MQAdminStartup $command > "$work/$name.tool" 2>&1 < /dev/null; tr -s ' \n' ' ' < "$work/$name.tool" | grep -qE "$expected"; then
      echo "PASS $command"; good=$((good + 1))
    else echo "FAIL $command: $(grep -v '^$' "$work/$name.tool" | head -3 | paste -sd ' ')"; bad=$((bad + 1)); fi
  done << COMMANDS
(create user to .* success.*){3}|createUser -n $namesrv -c clients -u newcomer -p secret-of-it
update user to $a success|updateUser -n $namesrv -b $a -u newcomer -s disable
newcomer secret-of-it Normal disable|getUser -n $namesrv -b $a -u newcomer
copy user of newcomer .* success|copyUser -n $namesrv -f $a -t $b -u newcomer
newcomer secret-of-it Normal|listUser -n $namesrv -b $b -f new
(create acl to .* success.*){3}|createAcl -n $namesrv -c clients -s User:newcomer -r Topic:orders*,Group:g -a Pub,Sub -d Allow -i 10.0.0.0/8
update acl to $a success|updateAcl -n $namesrv -b $a -s User:newcomer -r Group:g -a Sub -d Deny
User:newcomer Custom Topic:orders\* \[Pub, Sub\] \[10.0.0.0/8\] Allow|getAcl -n $namesrv -b $a -s User:newcomer
copy acl of User:newcomer .* success|copyAcl -n $namesrv -f $a -t $b -s User:newcomer
User:newcomer Custom Group:g \[Sub\] null Deny|listAcl -n $namesrv -b $b -s newcomer -r Group
(delete acl to .* success.*){3}|deleteAcl -n $namesrv -c clients -s User:newcomer -r Group:g
(delete user to .* success.*){3}|deleteUser -n $namesrv -c clients -u newcomer
COMMANDS
  echo "$good passed, $bad failed"
}
if has users-5.3.3; then start_users users-5.3.3; fi
n=0
for p in secured-4.9.8:enforcing secured-5.3.3:enforcing secured-go:permissive; do if has "${p%:*}"; then start_secured "${p%:*}" $n "${p#*:}"; fi; n=$((n + 1)); done
# Some parts have their own name server, so they can run at any time.
if has 'store-*'; then start_namesrv $net.2 namesrv-s; fi
if has grpc-restart || has grpc-dledger; then start_namesrv $net.5 namesrv-k; fi
if has grpc-restart; then start_restarted; fi
if has 'streams-*'; then start_namesrv $net.8 namesrv-w; fi
if has grpc-dledger; then start_members broker-e $net.5:$namesrv_port 41; fi
if has grpc-lite; then
  start_namesrv $net.6 namesrv-l
  { namesrv=$net.6:$namesrv_port broker_conf broker-k $net.44 30911; printf '%s\n' brokerClusterName=elected httpPort=0 "bindAddress=$net.44" grpcServerPort=38081; } > "$work/broker-k.conf"
  start broker-k "$bin/mqbroker" -c "$work/broker-k.conf"
  start_members broker-l $net.6:$namesrv_port 45
fi
if has dledger; then start_namesrv $net.3 namesrv-d; start_members broker-d $net.3:$namesrv_port 21; start_old_group; wait_for "the old group's registration" old_one; fi
# The long parts begin early, so that none of them runs alone at the end.
begin java-4.9.8 java-5.3.3 store-5.3.3 go replication store-4.9.7 dledger mqadmin-5.3.3 python node grpc-java grpc-go grpc-python grpc-node grpc-rust grpc-restart grpc-dledger grpc-fifo grpc-lite binary-4.9.8 binary-5.3.3 mqadmin-4.9.8 mqadmin-ours users-5.3.3 secured-4.9.8 secured-5.3.3 secured-go
begin "${frameworks[@]}"
end "${frameworks[@]}"
end java-4.9.8 java-5.3.3 go python node grpc-java grpc-go grpc-python grpc-node grpc-rust grpc-restart grpc-dledger grpc-fifo grpc-lite binary-4.9.8 binary-5.3.3 mqadmin-4.9.8 mqadmin-5.3.3 mqadmin-ours
begin benchmark-4.9.8 benchmark-5.3.3
end benchmark-4.9.8 benchmark-5.3.3 store-4.9.7 store-5.3.3 replication dledger secured-4.9.8 secured-5.3.3 secured-go users-5.3.3
alive
if [ "$servers${SCENARIOS:-}${COMMANDS:-}" = ours ] && ! ./compatibility.sh "$work"; then failed=$((failed + 1)) broken+=(compatibility); fi
# So far, clients had long timeouts, because they shared the cores. Now each runs one scenario alone, with its defaults.
if [ -z "${SCENARIOS:-}" ] && [ $failed = 0 ]; then
  now "with default timeouts"
  for p in java-4.9.8 java-5.3.3 go python node grpc-java grpc-go grpc-python grpc-node grpc-rust; do
    rm -f "$work/$p.rc"
    DEFAULT_TIMEOUTS=yes SCENARIOS=sync begin $p
    end $p
  done
fi
say "$passed passed, $failed failed in $((SECONDS - began)) s"
if [ $failed -gt 0 ]; then say "failures in: ${broken[*]}; logs in $work"; exit 1; fi
[ $passed -gt 0 ] || { say "nothing ran"; exit 1; }
finish; pids=()
[ -n "${KEEP:-}" ] || rm -rf "$work"
exit 0
}

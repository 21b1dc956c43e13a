#!/bin/bash
# Builds the image of the client pods, if it is not cached, and prints the archive's path. It has a Java runtime (jlink) with the few libraries that it needs,
# the unmodified Java clients 4.9.8 and 5.3.3 with Client.java, the Go clients for remoting and for gRPC, Apache's servers 4.9.7, and versitygw, a server for S3. No base image, no shell; /pause keeps the pod alive for `kubectl exec`.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/../../tools.sh"
cache=$ROCKETCLUSTER_CACHE
repository=${REPOSITORY:-localhost/rocketcluster}
hash=$( (cd "$here" && cat image.sh ../../tools.sh java/* go/* grpc/* ../cluster/images/pause/pause.c && java -version 2>&1 && go version && echo "$repository") | sha256sum | cut -c1-16)
out=$cache/e2e-clients-$hash/clients.tar
if [ ! -s "$out" ]; then
  T=$(mktemp -d); trap 'rm -rf "$T"' EXIT
  r=$T/root; mkdir -p "$r/java/classes" "$r/tmp" "$r/etc"
  gcc -Os -static -s -o "$r/pause" "$here/../cluster/images/pause/pause.c"
  (cd "$here/go" && go_static build -o "$r/go-client" .)
  (cd "$here/grpc" && go_static build -o "$r/grpc-client" .)
  GOBIN=$r go_static install github.com/versity/versitygw/cmd/versitygw@v1.8.0
  for v in 4.9.8 5.3.3; do # clients do not need the JNI library of RocksDB
    mvn -q -B -f "$here/java/pom.xml" org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies -Drocketmq.version=$v \
      -DoutputDirectory="$r/java/$v" -DincludeScope=runtime -DexcludeArtifactIds=rocketmq-rocksdb >&2
    javac -nowarn -cp "$r/java/$v/*" -d "$r/java/classes" "$here/java/Client.java" # both versions use the same source, so the second compilation replaces equal classes
  done
  mvn -q -B -f "$here/../../clients/java/servers/pom.xml" org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies \
    -DoutputDirectory="$r/java/servers" -DincludeScope=runtime -Dout="$T/servers" >&2
  home=$(dirname "$(dirname "$(readlink -f "$(command -v javac)")")")
  "$home/bin/jlink" --strip-debug --no-header-files --no-man-pages --generate-cds-archive --output "$r/jre" \
    --add-modules java.base,java.logging,java.management,java.naming,java.sql,java.xml,java.desktop,jdk.unsupported,jdk.management >&2
  # The libraries with which the runtime is linked, at the same paths, and the loader.
  find "$r/jre" \( -name '*.so' -o -name java \) ! -name 'libawt*' ! -name libsplashscreen.so ! -name libjsound.so ! -name 'lib*font*.so' ! -name liblcms.so ! -name libjavajpeg.so \
    -exec ldd {} + 2>/dev/null | awk '$2 == "=>" && $3 ~ /^\// {print $3} $1 ~ /^\/lib.*ld-/ {print $1}' | grep -v "$r" | sort -u |
    while read -r lib; do mkdir -p "$r$(dirname "$lib")"; cp -L "$lib" "$r$lib"; done
  echo 'client:x:65532:65532::/tmp:/' >"$r/etc/passwd"
  cat >"$T/Dockerfile" <<'D'
FROM scratch
COPY root/ /
USER 65532:65532
ENV JAVA_TOOL_OPTIONS="-Xmx128m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -Duser.home=/tmp" LD_LIBRARY_PATH=/lib/x86_64-linux-gnu:/lib/aarch64-linux-gnu
ENTRYPOINT ["/pause"]
D
  chmod 1777 "$r/tmp"
  b=(buildah --storage-driver vfs --root "$T/s" --runroot "$T/r")
  "${b[@]}" bud -q --isolation chroot -t "$repository/clients:dev" "$T" >/dev/null
  mkdir -p "$(dirname "$out")"
  "${b[@]}" push -q "$repository/clients:dev" "docker-archive:$out.new:$repository/clients:dev"
  cp "$r/grpc-client" "$(dirname "$out")/" # it also runs outside of the cluster
  mv "$out.new" "$out"
  for old in "$cache"/e2e-clients-*; do [ "$old" = "$(dirname "$out")" ] || rm -rf "$old"; done
fi
echo "$out"

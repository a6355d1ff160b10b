# shellcheck shell=bash
# Assertions and a minimal NATS client, for packaging/boot-test and its guest. A command that fails ends the test.
set -o errtrace
trap 'echo "FAILED: ${BASH_SOURCE[0]}:$LINENO: $BASH_COMMAND" >&2' ERR

step() {
  echo "== $*"
}

fail() {
  echo "FAILED: $*" >&2
  exit 1
}

# prints TEXT COMMAND...: checks that the command succeeds, and that its output contains the text.
prints() {
  local text=$1 output
  shift
  if ! output=$("$@") || [[ $output != *"$text"* ]]; then
    echo "expected $text from $*, but got: $output" >&2
    return 1
  fi
}

# eventually COMMAND...: repeats the command until it succeeds, for up to two minutes.
eventually() {
  local deadline=$((SECONDS + 120))
  while ((SECONDS < deadline)); do
    "$@" 2>/dev/null && return 0
    sleep 1
  done
  "$@"
}

# greeting PORT: prints the server's INFO line.
greeting() {
  timeout 10 head -n 1 <"/dev/tcp/127.0.0.1/$1"
}

# request PORT SUBJECT BODY: prints the reply, which must be JSON.
request() {
  {
    printf '%s\r\n' 'CONNECT {"verbose":false}' "SUB reply.$BASHPID 1" "PUB $2 reply.$BASHPID ${#3}" "$3" >&0
    timeout 10 grep -m 1 '^{'
  } <>"/dev/tcp/127.0.0.1/$1"
}

# create_stream PORT REPLICAS
create_stream() {
  eventually prints '"created"' request "$1" "\$JS.API.STREAM.CREATE.ORDERS" "{\"name\":\"ORDERS\",\"num_replicas\":$2}"
}

# publish PORT SEQUENCE: checks that the stream has all earlier messages, and that it stores the next message.
publish() {
  eventually prints "\"messages\":$(($2 - 1))," request "$1" "\$JS.API.STREAM.INFO.ORDERS" ""
  prints "\"seq\":$2}" request "$1" ORDERS hello
}

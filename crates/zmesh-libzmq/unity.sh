#!/bin/sh
# Stands in for the compiler $UNITY_CXX. It compiles all of libzmq in place of zmq.cpp, and an empty
# file in place of each other one.
#
# It also corrects two files, and fails if a correction does not apply.
set -e

# correct FILE TEXT SCRIPT: edits a copy of a file that has the text in exactly one line. The compiler
# finds the copy first, because it lies beside all.cpp.
correct() {
  sed "$3" "$sources/$1" >"$OUT_DIR/$1"
  if [ "$(grep -cF "$2" "$sources/$1")" != 1 ] || cmp -s "$sources/$1" "$OUT_DIR/$1"; then
    echo "the correction in unity.sh of zmesh-libzmq does not apply to $sources/$1" >&2
    exit 1
  fi
}

for argument; do
  shift
  case $argument in
    */vendor/src/zmq.cpp)
      for source in "${argument%/*}"/*.cpp; do
        # zeromq-src leaves out secure WebSockets, which need GnuTLS.
        case ${source##*/} in wss_*) ;; *) echo "#include \"${source##*/}\"" ;; esac
      done >"$OUT_DIR/all.cpp"
      sources=${argument%/*}
      # libzmq answers a peer's ping with `out_event`, which aborts the process if the connection has
      # failed while its receive queue was full. `restart_output` checks that first.
      correct zmtp_engine.cpp 'out_event ();' 's/out_event ();/restart_output ();/'
      # The double free of libzmq's issue 4806. As in its later sources, a pipe that ends gives up its
      # queue before it drains and deletes that.
      correct pipe.cpp 'LIBZMQ_DELETE (_in_pipe);' '/^void zmq::pipe_t::process_pipe_term_ack/,/^}/{
        s/_in_pipe/queue/
        s/if (!_conflate) {/upipe_t *queue = _in_pipe; _in_pipe = NULL; if (queue \&\& !_conflate) {/
      }'
      argument=$OUT_DIR/all.cpp
      ;;
    */vendor/src/*.cpp) argument=$OUT_DIR/empty.cpp ;;
  esac
  set -- "$@" "$argument"
done
exec $UNITY_CXX "$@"

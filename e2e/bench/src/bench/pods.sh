# Starts the programs of one container of the benchmark in pods.
set -eu
export PGUSER=nonroot PGDATABASE=postgres PGDATA=/tmp/postgres

case $1 in
server)
    cat >/tmp/nginx.conf <<END
daemon off; master_process off; pid /tmp/nginx.pid; events {}
http {
    access_log off; keepalive_requests 100000000;
    client_body_temp_path /tmp; proxy_temp_path /tmp; fastcgi_temp_path /tmp; uwsgi_temp_path /tmp; scgi_temp_path /tmp;
    server { listen 8080; return 200 $(printf %01024d 0); }
}
END
    iperf3 --server >/dev/null &
    if [ "$2" = with-database ]; then
        initdb --no-sync --no-locale --auth=trust
        echo 'host all all all trust' >>"$PGDATA/pg_hba.conf"
        postgres -h '*' -k /tmp -c fsync=off -c jit=off &
        until psql -h /tmp -c '' 2>/dev/null; do sleep 0.1; done
        pgbench -h /tmp --initialize --quiet
    fi
    # The readiness probe waits for nginx, so it starts last.
    nginx -e stderr -c /tmp/nginx.conf &
    ;;
client)
    # This counts only the requests after the warm-up, when proxies have finished their TLS handshakes.
    cat >/tmp/wrk.lua <<'END'
local ffi = require("ffi")
ffi.cdef("int clock_gettime(int, long[2]);")
local time = ffi.new("long[2]")
local function now()
    ffi.C.clock_gettime(1, time)
    return tonumber(time[0]) + tonumber(time[1]) / 1e9
end
function setup(thread) worker = thread end
function init(arguments)
    message, count = wrk.format(), 0
    from = now() + arguments[1]
    to = from + arguments[2]
end
function request()
    local at = now()
    if at >= from and at < to then count = count + 1 end
    return message
end
function done(summary)
    local errors = summary.errors
    local rate = worker:get("count") / (worker:get("to") - worker:get("from"))
    if errors.connect + errors.read + errors.write + errors.status == 0 then print("rate = " .. rate) end
end
END
    sleep 2147483647 &
    ;;
busy)
    for _ in $(seq "$(nproc)"); do yes >/dev/null & done
    ;;
esac
trap exit TERM
wait

# Starts one program of the soak test's application. The environment has the marker, and the addresses of the Services.
#
# All timeouts are short, so that the application recovers soon after the network does.
set -eu
export PGUSER=nonroot PGDATABASE=postgres PGDATA=/data/postgres PGCONNECT_TIMEOUT=3

nginx_with() { # nginx_with HTTP_DIRECTIVES LOCATION_DIRECTIVES
    cat >/tmp/nginx.conf <<END
daemon off; master_process off; pid /tmp/nginx.pid; events {}
http {
    access_log off;
    client_body_temp_path /tmp; proxy_temp_path /tmp; fastcgi_temp_path /tmp; uwsgi_temp_path /tmp; scgi_temp_path /tmp;
    $1
    server { listen [::]:8080 ipv6only=off; location / { $2 } }
}
END
    exec nginx -e stderr -c /tmp/nginx.conf
}

postgres_with() { # postgres_with OPTIONS...
    chmod 700 "$PGDATA"
    rm -f "$PGDATA/postmaster.pid"
    printf 'local all all trust\nhost all all all trust\nhost replication all all trust\n' >"$PGDATA/pg_hba.conf"
    exec postgres -h '*' -k /tmp -c fsync=off -c shared_buffers=16MB -c wal_keep_size=512MB -c wal_sender_timeout=8s \
        -c wal_receiver_timeout=8s -c wal_retrieve_retry_interval=1s -c wal_receiver_status_interval=1s -c jit=off "$@"
}

# A pod that was deleted by force can outlive the start of its successor.
lock_volume() {
    exec 9>/data/lock
    flock 9
}

case $1 in
client)
    # As the first process, sleep would ignore SIGTERM.
    trap exit TERM
    sleep 2147483647 &
    wait
    ;;
web)
    # Connections are short, so that every client of both copies soon meets a dead endpoint.
    nginx_with "upstream api { server $API_SOCKET; keepalive 2; keepalive_requests 3; }" \
        'proxy_pass http://api; proxy_http_version 1.1; proxy_set_header Connection ""; proxy_connect_timeout 4s; proxy_read_timeout 4s;'
    ;;
api)
    nginx_with '' 'return 200 $http_x_marker;'
    ;;
pool)
    echo '"nonroot" ""' >/tmp/users
    cat >/tmp/pgbouncer.ini <<END
[databases]
postgres = host=$PRIMARY_IP
[pgbouncer]
listen_addr = *
listen_port = 5432
unix_socket_dir =
auth_type = trust
auth_file = /tmp/users
pool_mode = transaction
server_connect_timeout = 3
server_login_retry = 1
query_timeout = 4
query_wait_timeout = 4
log_connections = 0
log_disconnections = 0
END
    exec pgbouncer /tmp/pgbouncer.ini
    ;;
primary)
    lock_volume
    if [ ! -d "$PGDATA" ]; then
        initdb --no-sync --no-locale -D /data/new
        echo 'create table notes (id int primary key, text text, at timestamptz); insert into notes select generate_series(0, 3)' |
            postgres --single -D /data/new postgres
        mv /data/new "$PGDATA"
    fi
    # The standby's copy of this row shows whether replication works.
    while sleep 1; do
        printf '%s\n' "update notes set text = '$MARKER-replica', at = now() where id = 0 \\watch 1" | psql -q -h /tmp >/dev/null || true
    done &
    postgres_with
    ;;
standby)
    lock_volume
    until [ -d "$PGDATA" ]; do
        rm -rf /data/new
        pg_basebackup -h "$PRIMARY_IP" -D /data/new --checkpoint=fast --no-sync && mv /data/new "$PGDATA" || sleep 1
    done
    touch "$PGDATA/standby.signal"
    postgres_with -c "primary_conninfo=host=$PRIMARY_IP connect_timeout=3"
    ;;
etcd)
    lock_volume
    url() { echo "http://$1.peers.$NAMESPACE.svc.cluster.local:2380"; }
    GOMAXPROCS=1 exec etcd --name "$HOSTNAME" --data-dir /data/etcd --unsafe-no-fsync --pre-vote --logger zap --log-level warn \
        --heartbeat-interval 250 --election-timeout 2500 --auto-compaction-retention 5m \
        --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://127.0.0.1:2379 \
        --listen-peer-urls http://0.0.0.0:2380 --initial-advertise-peer-urls "$(url "$HOSTNAME")" \
        --initial-cluster "etcd-1-0=$(url etcd-1-0),etcd-2-0=$(url etcd-2-0),etcd-3-0=$(url etcd-3-0)"
    ;;
job)
    timeout 15 wget -q -O - --header "X-Marker: $MARKER-job" "http://api.$NAMESPACE.svc.cluster.local:8080/"
    timeout 15 psql -h "pool.$NAMESPACE.svc.cluster.local" -c "update notes set text = '$MARKER-job' where id = 3"
    ;;
esac

# Prepares Debian's Docker and Podman in the current directory, and runs Docker's daemon until the input ends. Run it in new network and
# mount namespaces, so that nothing can be pulled and the machine's firewall stays as it is. $1 is the Dockerfile's base image.
ip link set lo up
mount -t tmpfs none /run
mkdir /run/upper /run/work
mount -t overlay none -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work /etc
echo '{}' >daemon.json
printf '[storage]\ndriver = "vfs"\ngraphroot = "%s/podman"\nrunroot = "%s/podman-run"\n' "$PWD" "$PWD" >storage.conf
dockerd --config-file daemon.json --host "$DOCKER_HOST" --data-root "$PWD/docker" >daemon.log 2>&1 &
trap 'kill $!; wait' EXIT
until docker info >/dev/null 2>&1; do kill -0 $!; sleep 0.2; done

# The base image's `cargo` writes a plugin that prints its arguments, and empty images.
mkdir -p base/bin base/tmp
cp packages/bin/busybox base/bin
for name in sh cp mkdir chmod touch; do ln -s busybox base/bin/$name; done
echo '#!/bin/sh' >base/bin/apt-get
cat >base/bin/cargo <<'END'
#!/bin/sh
mkdir -p target/programs
printf '#!/bin/sh\necho plugin "$@"\n' >target/programs/kubectl-getvpn
chmod +x target/programs/kubectl-getvpn
for name in keyserver operator gm-sidecar; do mkdir -p /images/$name; touch /images/$name/$name; done
END
chmod +x base/bin/apt-get base/bin/cargo
tar -C base -cf base.tar .
for engine in docker podman; do $engine import --change 'ENV PATH=/bin' base.tar "$1" >&2; done
echo ready
cat >/dev/null

# shellcheck shell=bash disable=SC2154
# Keeps the images, containers and networks of Podman and Buildah in $scratch, which the script that
# sources this file must define.

export CONTAINERS_CONF=$scratch/containers.conf CONTAINERS_STORAGE_CONF=$scratch/storage.conf
cat > "$CONTAINERS_CONF" <<END
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
[network]
network_backend = "netavark"
network_config_dir = "$scratch/networks"
END
cat > "$CONTAINERS_STORAGE_CONF" <<END
[storage]
driver = "overlay"
graphroot = "$scratch/store"
runroot = "$scratch/run"
END

# Runs Podman and hides its warnings about systemd timers, which these tests do not need.
quiet_podman() { podman "$@" 2> >(grep -v -e systemd -e 'static macs' >&2); }

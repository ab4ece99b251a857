# Starts containerd and a kubelet, with empty directories in place of those of this machine. Runs in tests/tools/own-cgroup.
#   boot.sh FOLDER KUBELET ARGUMENTS…
set -eu
folder=$1 kubelet=$2
shift 2
mount -t tmpfs tmpfs /run
touch /run/kubelet
mount --bind "$kubelet" /run/kubelet
for directory in /var/lib /var/log; do mount -t tmpfs tmpfs $directory; done
# A kubelet changes these settings of the kernel unless it reads these values.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=$(mktemp -p /run)
    echo "${setting#*=}" >"$file"
    mount --bind "$file" "/proc/sys/${setting%=*}"
done
containerd --config "$folder/containerd.toml" >>"$folder/containerd.log" 2>&1 &
for _ in $(seq 600); do ctr version >/dev/null 2>&1 && break; sleep 0.1; done
/run/kubelet "$@" &
wait $!

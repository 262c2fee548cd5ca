# shellcheck shell=bash
# The environment, system packages and timeouts that .ci/run, .ci/release-check and .ci/soak share.

export CI=true CARGO_TERM_COLOR=never CARGO_NET_RETRY=5 PIP_DISABLE_PIP_VERSION_CHECK=1
exec </dev/null

target="$(realpath -m "${CARGO_TARGET_DIR:-target}")"
mkdir -p "$target"

# The real clients that the tests run, each with its Debian package. The tests install others from PyPI and npm, pinned.
clients=(
    "chromium chromium" "haproxy haproxy" "h2load nghttp2-client" "curl curl"
    "node nodejs" "npm npm" "dig bind9-dnsutils" "kdig knot-dnsutils" "nft nftables" "ip iproute2" "nginx nginx-light" "tinyproxy tinyproxy"
    "prometheus prometheus" "promtool prometheus" "make make" "pebble pebble" "certutil libnss3-tools" "faketime faketime"
    "patch patch"
)
# The tools of terraform/check. terraform itself is optional.
terraform_tools=("jq jq" "openssl openssl" "shellcheck shellcheck" "systemd-analyze systemd" "/sbin/mkfs.ext4 e2fsprogs")

tools() {
    cargo --version
    local missing=() entry
    python3 -c 'import ensurepip, venv' 2>/dev/null || missing+=(python3 python3-venv)
    for entry in "${clients[@]}" "${terraform_tools[@]}"; do
        command -v "${entry% *}" >/dev/null || missing+=("${entry#* }")
    done
    if [ "${#missing[@]}" -gt 0 ]; then
        local root=()
        [ "$(id -u)" -eq 0 ] || root=(sudo -n)
        "${root[@]}" apt-get update -q
        "${root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends \
            "${missing[@]}"
    fi
}

# The process that `limited` waits for.
child=""

# Waits for the process group of `child`, which can outlive `timeout`, and kills what is left after 30 s.
end_group() {
    local until=$((SECONDS + 30))
    kill -- "-$child" 2>/dev/null || true
    while kill -0 -- "-$child" 2>/dev/null && [ "$SECONDS" -lt "$until" ]; do
        sleep 0.2
    done
    kill -KILL -- "-$child" 2>/dev/null || true
    child=""
}

# limited SECONDS COMMAND...: runs a command, and ends it with its process group after that time, with the exit code 124.
limited() {
    local code=0
    # In the foreground, `timeout` would not get Ctrl-C. Job control keeps the shell from making it ignore that signal.
    set -m
    timeout -k 30 "$@" &
    child=$!
    set +m
    wait "$child" || code=$?
    end_group
    return "$code"
}

# The trap for signals in a script that uses `limited`.
interrupt() {
    [ -z "$child" ] || end_group
    exit 130
}

# The output of `deploy/release binary` for this machine.
built_binary="$target/release-files/pontoon-linux-$(uname -m)"
export built_binary

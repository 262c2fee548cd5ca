# shellcheck shell=bash
# The steps, the time table and the system packages of .ci/run and .ci/release-check.

export CI=true CARGO_TERM_COLOR=never CARGO_NET_RETRY=5 CARGO_INCREMENTAL=0 PIP_DISABLE_PIP_VERSION_CHECK=1
exec </dev/null

target="$(realpath -m "${CARGO_TARGET_DIR:-target}")"
mkdir -p "$target"
# terraform/check and deploy/check report here what they could not check.
deployment_log="$target/ci-deployment.log"
: >"$deployment_log"
rows=()
failed=0
finished=""
began=$SECONDS

# Runs one step, and records its time and result. Later steps run even if it fails, so that one run shows all failures.
step() {
    local name="$1" from=$SECONDS code
    shift
    printf '\n== %s\n' "$name"
    set +e
    (
        set -e
        "$@"
    )
    code=$?
    set -e
    rows+=("$(printf '%-12s %5d s%s' "$name" $((SECONDS - from)) "$([ "$code" -eq 0 ] || echo '  FAILED')")")
    failed=$((failed + (code != 0)))
}

table() {
    local code=$?
    printf '\n== time\n'
    printf '%s\n' "${rows[@]}"
    printf '%-12s %5d s\n' total $((SECONDS - began))
    if [ "$code" -eq 0 ] && [ -n "$finished" ]; then echo "passed"; else echo "FAILED"; fi
    grep -h '^[a-z]*: NOT CHECKED' "$deployment_log" || true
}
trap table EXIT

# The real clients that the tests run, each with its Debian package. The tests install others from PyPI and npm, pinned.
clients=(
    "chromium chromium" "haproxy haproxy" "h2load nghttp2-client" "curl curl"
    "node nodejs" "npm npm" "dig bind9-dnsutils" "kdig knot-dnsutils" "nft nftables" "ip iproute2" "nginx nginx-light" "tinyproxy tinyproxy"
    "prometheus prometheus" "promtool prometheus" "make make" "pebble pebble" "certutil libnss3-tools" "faketime faketime"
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

# Runs a check of the deployment files.
deployment() {
    timeout -k 10 900 "$@" 2>&1 | tee -a "$deployment_log"
}

# Ends the run with the result of its steps.
finish() {
    [ "$failed" -eq 0 ]
    finished=yes
}

#!/bin/sh
# Installs a Pontoon sidecar. Its arguments are those of `pontoon sidecar`:
#
#   curl -fsS @URL@/.pontoon/install | PONTOON_WORKER_TOKEN=... sh -s -- --worker 127.0.0.1:8000
#
# The shell runs nothing before the closing brace, so a truncated download does nothing.
{
    set -eu
    url='@URL@'

    fail() {
        echo "pontoon: $1" >&2
        exit 1
    }

    token=$(printf %s "${PONTOON_WORKER_TOKEN-}" | tr -d ' \t\r\n')
    [ -n "$token" ] || fail "set PONTOON_WORKER_TOKEN to the token that 'pontoon publish' has printed"
    [ $# -gt 0 ] || fail "give the worker's address, as in: sh -s -- --worker 127.0.0.1:8000"
    for program in curl sha256sum; do
        command -v "$program" >/dev/null || fail "install $program, and run this again"
    done
    platform=$(uname -s | tr '[:upper:]' '[:lower:]')-$(uname -m | sed 's/^arm64$/aarch64/')
    advice="put a build for $platform into the node's clients.installer_dir as pontoon-$platform, or install Pontoon here with cargo"

    # /tmp is often mounted noexec.
    own=${HOME:-$(getent passwd "$(id -u)" | cut -d : -f 6)}
    [ -n "$own" ] || fail "set HOME to a directory that only you can write"
    home=${XDG_DATA_HOME:-$own/.local/share}/pontoon
    mkdir -p "$home"
    work=$(mktemp -d "$home/install.XXXXXX")
    trap 'rm -rf "$work"' EXIT
    trap 'exit 130' HUP INT TERM

    # printf is built in, so the token appears in no command line.
    status=$(printf 'header = "authorization: Bearer %s"\n' "$token" |
        curl --config - --silent --show-error --connect-timeout 20 --speed-time 60 --speed-limit 1 \
            --dump-header "$work/headers" --output "$work/pontoon" --write-out '%{http_code}' "$url/.pontoon/install/$platform") ||
        fail "the download from $url has failed"
    case $status in
    200) ;;
    404) fail "the node has no binary for $platform: $advice" ;;
    *) fail "the node has rejected the download with status $status: $(head -c 300 "$work/pontoon")" ;;
    esac
    expected=$(tr -d '\r' <"$work/headers" | tr '[:upper:]' '[:lower:]' | sed -n 's/^x-pontoon-sha256: *//p')
    [ "$(sha256sum <"$work/pontoon" | cut -c -64)" = "$expected" ] || fail "the download has a wrong checksum: run this again"
    chmod 755 "$work/pontoon"
    "$work/pontoon" --version </dev/null || fail "the node's binary doesn't run on this machine: $advice"

    if [ ! -d /run/systemd/system ]; then
        mv -f "$work/pontoon" "$home/pontoon"
        rm -rf "$work"
        exec "$home/pontoon" sidecar --install "$@" </dev/null
    fi
    if [ "$(id -u)" -eq 0 ]; then
        PATH=$PATH:/usr/sbin:/sbin "$work/pontoon" sidecar --install "$@" </dev/null
    else
        command -v sudo >/dev/null || fail "installing a service needs root: run this as root"
        # sudo drops the environment, and logs its arguments. Only this user and root can enter the directory.
        for name in PONTOON_WORKER_TOKEN PONTOON_CA_FILE PONTOON_DNS SSL_CERT_FILE HTTPS_PROXY https_proxy ALL_PROXY all_proxy NO_PROXY no_proxy PATH; do
            value=$(printenv "$name" | sed "s/'/'\\\\''/g")
            [ -z "$value" ] || printf "export %s='%s'\n" "$name" "$value"
        done >"$work/environment"
        # shellcheck disable=SC2016 # Root's shell expands them.
        sudo sh -c '. "$0/environment"; PATH=$PATH:/usr/sbin:/sbin exec "$0/pontoon" sidecar --install "$@"' "$work" "$@" </dev/null
    fi
}

# shellcheck shell=bash
# Starts Sigstore's servers with new keys, until the script that sources this ends. It must be at the top of the repository, and
# in a network of its own. Afterwards, it is in a temporary directory with the trusted roots and the signing configurations.

tools=$(realpath -m "${CARGO_TARGET_DIR:-target}")/tools
servers=$tools/sigstore
PATH="$servers:$servers/mysql/bin:$tools:$PATH:/usr/sbin:/sbin:/usr/local/go/bin"

host=127.0.0.1
issuers=http://$host:24100
fulcio=http://$host:24102
authority=http://$host:24105/api/v1/timestamp
rekor2=http://$host:24106
rekor1=http://$host:24109
ctlog=http://$host:24110/test
trillian=$host:24112
workflow=acme/workflows/.github/workflows/release.yaml@refs/tags/v1
since=$(date -u -d '1 hour ago' +%FT%TZ)

work=$(mktemp -d)
started=()
finish() {
    local status=$?
    # Nothing that they keep is of any use afterwards.
    [ ${#started[@]} = 0 ] || { kill -KILL "${started[@]}" || true; wait; } 2>/dev/null
    [ "$status" = 0 ] || tail -n 4 "$work"/*.log >&2 || true
    rm -rf "$work"
}
trap finish EXIT
cd "$work" || exit
# The user's settings and credentials must have no part in the result.
export HOME=$work DOCKER_CONFIG=$work
unset "${!SIGSTORE_@}" "${!COSIGN_@}" "${!TUF_@}"

start() { # name, command
    "${@:2}" >"$1.log" 2>&1 &
    started+=($!)
}

await() { # command
    local deadline=$((SECONDS + 60))
    until timeout 5 "$@" >/dev/null 2>&1; do
        [ $SECONDS -lt $deadline ] || { echo "no success in a minute: $*" >&2; exit 1; }
        sleep 0.2
    done
}

quietly() { # command; what it prints is shown only if it fails
    timeout 120 "$@" >output 2>&1 || { echo "failed: $*" >&2; cat output >&2; exit 1; }
}

key() { # name, options of openssl genpkey
    quietly openssl genpkey -out "$1.key" "${@:2}"
    openssl pkey -in "$1.key" -pubout -out "$1.pub"
}

certificate() { # name, name of the parent or nothing, extensions
    local name=$1 parent=() extension extensions=()
    [ -z "$2" ] || parent=(-CA "$2.pem" -CAkey "$2.key")
    for extension in "${@:3}"; do extensions+=(-addext "$extension"); done
    key "$name" -algorithm EC -pkeyopt ec_paramgen_curve:P-384
    quietly openssl req -config /dev/null -x509 -new -sha384 -days 7305 -key "$name.key" -subj "/O=Flotilla tests/CN=$name" \
        "${parent[@]}" -addext subjectKeyIdentifier=hash "${extensions[@]}" -out "$name.pem"
}

# The kinds of keys and the lengths of the chains are those of the public instance.
make_keys() {
    local signs=keyUsage=critical,keyCertSign,cRLSign
    certificate fulcio-root '' "$signs" basicConstraints=critical,CA:TRUE,pathlen:1
    certificate fulcio fulcio-root "$signs" basicConstraints=critical,CA:TRUE,pathlen:0 extendedKeyUsage=codeSigning
    cat fulcio.pem fulcio-root.pem >fulcio.chain
    certificate timestamps-root '' "$signs" basicConstraints=critical,CA:TRUE,pathlen:0
    certificate timestamps timestamps-root keyUsage=critical,digitalSignature extendedKeyUsage=critical,timeStamping
    cat timestamps.pem timestamps-root.pem >timestamps.chain
    key rekor1 -algorithm EC -pkeyopt ec_paramgen_curve:P-256
    key rekor2 -algorithm ED25519
    key ctlog -algorithm EC -pkeyopt ec_paramgen_curve:P-256
    key issuer -algorithm RSA -pkeyopt rsa_keygen_bits:2048
    # These two servers insist on a password.
    quietly openssl ec -in fulcio.key -aes256 -passout pass:test -out fulcio.locked
    quietly openssl ec -in ctlog.key -aes256 -passout pass:test -out ctlog.locked
}

base64url() { basenc --base64url --wrap=0 | tr -d =; }

start_issuers() {
    local name modulus
    modulus=$(openssl rsa -in issuer.key -noout -modulus | cut -d= -f2 | basenc --base16 --decode | base64url)
    mkdir -p issuers/{ci,email}/.well-known
    jq -n --arg n "$modulus" '{keys: [{kty: "RSA", alg: "RS256", use: "sig", kid: "1", e: "AQAB", $n}]}' >issuers/keys
    for name in ci email; do
        jq -n --arg issuer "$issuers/$name" --arg jwks_uri "$issuers/keys" \
            '{$issuer, $jwks_uri, id_token_signing_alg_values_supported: ["RS256"]}' \
            >"issuers/$name/.well-known/openid-configuration"
    done
    start issuers python3 -m http.server --bind $host --directory issuers 24100
    await curl -f "$issuers/keys"
}

token() { # name, issuer; reads the claims
    local text
    text=$(printf '{"alg":"RS256","kid":"1"}' | base64url).$(jq -cj --arg iss "$issuers/$2" \
        '. + {$iss, aud: "sigstore", iat: (now | floor), exp: (now + 3600 | floor)}' | base64url)
    printf %s "$text.$(printf %s "$text" | openssl dgst -sha256 -sign issuer.key | base64url)" >"$1.token"
}

workflow_token() { # owner, id of the owner, id of the repository
    jq -n --arg owner "$1" --arg repository_owner_id "$2" --arg repository_id "$3" --arg job_workflow_ref "$workflow" '{
        sub: "repo:\($owner)/app:ref:refs/heads/main", repository: "\($owner)/app", $repository_id,
        repository_owner: $owner, $repository_owner_id, repository_visibility: "public",
        ref: "refs/heads/main", sha: ("a" * 40), event_name: "push", runner_environment: "github-hosted",
        workflow: "Build", workflow_ref: "\($owner)/app/.github/workflows/build.yaml@refs/heads/main",
        workflow_sha: ("a" * 40), $job_workflow_ref, job_workflow_sha: ("b" * 40), run_id: "1", run_attempt: "1"
    }' | token "$1" ci
}

# Rekor 1 and the log of certificates keep their trees in Trillian.
start_trillian() {
    local database=(--no-defaults --user=root "--datadir=$work/mysql" --innodb-use-native-aio=OFF)
    local client=(mysql --no-defaults --user=root "--socket=$work/mysql.sock")
    local storage=(--storage_system=mysql --quota_system=noop "--mysql_uri=root@unix($work/mysql.sock)/trillian" --http_endpoint=)
    quietly mysqld "${database[@]}" --initialize-insecure
    start mysql mysqld "${database[@]}" --skip-networking --mysqlx=OFF "--socket=$work/mysql.sock"
    await "${client[@]}" -e 'create database if not exists trillian'
    quietly "${client[@]}" trillian <"$servers/trillian.sql"
    start trillian trillian_log_server "${storage[@]}" --rpc_endpoint=$trillian
    start sequencer trillian_log_signer "${storage[@]}" --rpc_endpoint=$host:24113 --force_master --election_system=noop
    await bash -c ": </dev/tcp/${trillian/://}"
}

new_tree() { timeout 60 createtree --admin_server=$trillian 2>>trees.log; }

start_logs() {
    local tree
    tree=$(new_tree)
    start rekor1 rekor-server serve --rekor_server.address=$host --port=24109 --rekor_server.hostname=$host \
        --rekor_server.signer=rekor1.key --trillian_log_server.address=$host --trillian_log_server.port=24112 \
        "--trillian_log_server.tlog_id=$tree" --enable_retrieve_api=false \
        --enabled_api_endpoints=createLogEntry,getLogInfo,getLogEntryByUUID,searchLogQuery
    # Go names the program after its package. Clients expect the host of the address as the origin of checkpoints.
    start rekor2 posix serve --http-address=$host --http-port=24106 --grpc-address=$host --grpc-port=24107 \
        --http-metrics-port=24108 --hostname=$host --storage-dir=tiles --signer-filepath=rekor2.key --checkpoint-interval=1s
    tree=$(new_tree)
    cat >ctlog.config <<END
config {
  log_id: $tree
  prefix: "test"
  roots_pem_file: "fulcio-root.pem"
  ext_key_usages: "CodeSigning"
  private_key { [type.googleapis.com/keyspb.PEMKeyFile] { path: "ctlog.locked" password: "test" } }
}
END
    start ctlog ct_server --http_endpoint=$host:24110 --log_rpc_server=$trillian --log_config=ctlog.config
    await curl -f "$rekor1/api/v1/log"
    await curl -f "$rekor2/healthz"
    await curl -f "$ctlog/ct/v1/get-roots"
}

start_fulcio() {
    # This type of issuer makes the same names and extensions as the public instance does for GitHub Actions.
    cat >fulcio.yaml <<END
oidc-issuers:
  $issuers/ci: {issuer-url: "$issuers/ci", client-id: sigstore, type: github-workflow}
  $issuers/email: {issuer-url: "$issuers/email", client-id: sigstore, type: email}
END
    start fulcio fulcio serve --host=$host --port=24102 --grpc-host=$host --grpc-port=24103 --metrics-port=24104 \
        "--legacy-unix-domain-socket=$work/fulcio.sock" --config-path=fulcio.yaml \
        --ca=fileca --fileca-cert=fulcio.chain --fileca-key=fulcio.locked --fileca-key-passwd=test --fileca-watch=false \
        --ct-log-url=$ctlog --ct-log-public-key-path=ctlog.pub
    await curl -f "$fulcio/api/v2/trustBundle"
}

start_authority() {
    start timestamps timestamp-server serve --host=$host --port=24105 --disable-ntp-monitoring \
        --timestamp-signer=file --file-signer-key-path=timestamps.key --certificate-chain-path=timestamps.chain
    await curl -f "$authority/certchain"
}

describe_servers() {
    local authorities=("--fulcio=url=$fulcio,certificate-chain=fulcio.chain,start-time=$since"
        "--tsa=url=$authority,certificate-chain=timestamps.chain,start-time=$since")
    quietly cosign trusted-root create "${authorities[@]}" --out trusted_root_without_logs.json
    quietly cosign trusted-root create "${authorities[@]}" --out trusted_root.json \
        "--ctfe=url=$ctlog,public-key=ctlog.pub,start-time=$since" \
        "--rekor=url=$rekor1,public-key=rekor1.pub,start-time=$since" \
        "--rekor=url=$rekor2,public-key=rekor2.pub,start-time=$since,origin=$host"

    local rest=start-time=$since,operator=test
    local create=(cosign signing-config create "--fulcio=url=$fulcio,api-version=1,$rest"
        "--oidc-provider=url=$issuers/ci,api-version=1,$rest")
    local stamped=("--tsa=url=$authority,api-version=1,$rest" --tsa-config=ANY)
    quietly "${create[@]}" "${stamped[@]}" "--rekor=url=$rekor2,api-version=2,$rest" --rekor-config=ANY --out rekor2.signing
    quietly "${create[@]}" "--rekor=url=$rekor1,api-version=1,$rest" --rekor-config=ANY --out rekor1.signing
    quietly "${create[@]}" "${stamped[@]}" --out no-log.signing
}

make_keys
start_issuers
# Before Rekor 1: both want the same port for metrics, and only Rekor can do without.
start_authority
start_trillian
start_logs
start_fulcio
describe_servers

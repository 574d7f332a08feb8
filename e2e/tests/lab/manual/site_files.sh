init() { kubectl-getvpn site init -f wan.yaml "$@"; }
refused() { if "${@:2}" >said 2>&1; then return 1; fi; cat said; grep -q -- "$1" said; }
ca() { openssl req -x509 -newkey rsa:2048 -nodes -keyout "$1.key" -out "$1.pem" -subj "${@:2}" 2>/dev/null; }
hosts=getvpn-site/hosts

ca narrow /CN=narrow -addext 'nameConstraints=critical,permitted;DNS:example.org'
refused 'cannot issue a valid certificate.*narrow' init --key-servers 192.0.2.1 --ca-certificate narrow.pem --ca-key narrow.key
test ! -e getvpn-site

# Format 0 has no records and no revocation lists.
init --key-servers 192.0.2.1
rm getvpn-site/records.yaml
sed -i '/BEGIN X509 CRL/,/END X509 CRL/d' $hosts/*/trust.pem
cp -r getvpn-site format-0
init
grep -x 'format: 1' getvpn-site/records.yaml
diff -r -x records.yaml -x admin.pem -x chain.pem -x tls.pem -x trust.pem format-0 getvpn-site
refused 'cannot be revoked' kubectl-getvpn site revoke rome
refused 'certificate revoked' openssl verify -crl_check -CAfile $hosts/ks-0/trust.pem format-0/hosts/rome/chain.pem
openssl verify -crl_check -CAfile $hosts/ks-0/trust.pem format-0/hosts/paris/chain.pem
rm -r getvpn-site

ca corp /DC=com/DC=example/DC=corp/CN=corp-CA -days 20
init --key-servers 192.0.2.1,192.0.2.2 --ca-certificate corp.pem --ca-key corp.key 2>&1 | grep "with the members' CA"
cp -r $hosts first
cat narrow.pem | tee -a $hosts/ks-1/{trust,ca}.pem >/dev/null
sed -i 's/127.0.0.1:944/0.0.0.0:944/; s/OU=administrators/OU=*/' $hosts/{paris/gm,ks-1/keyserver}.yaml
init
refused 'is not evicted' kubectl-getvpn site revoke rome
init --key-servers 192.0.2.2,192.0.2.3
verify() { openssl verify -crl_check -CAfile $hosts/ks-2/trust.pem "$1/chain.pem"; }
refused 'certificate revoked' verify first/rome
verify first/paris
verify $hosts/rome
refused differ cmp {first,$hosts}/rome/member.key
cmp {first,$hosts}/ks-1/sealing.key
for file in ks-{1,2}/{trust,ca}.pem; do test "$(grep -c 'BEGIN CERT' $hosts/$file)" = 2; done
test "$(grep -c 'BEGIN CERT' $hosts/paris/trust.pem)" = 1
for file in paris/gm ks-1/keyserver; do grep 0.0.0.0:944 $hosts/$file.yaml; done
grep -F 'OU=*' $hosts/ks-2/keyserver.yaml
refused "renew the certificate of members' CA" kubectl-getvpn site status

sed -i 's/keyServers: {}/&, authentication: { mode: PreSharedKey }/' wan.yaml
printf -- '---\r\n- { identity: { type: FQDN, value: edge }, key: hunter2 }\r\n' >getvpn-site/extra-psk.yaml
refused 'extra-psk.yaml: line 2' init
sed -i s/hunter2/00112233445566778899001122334455/ getvpn-site/extra-psk.yaml
sed -i s,/var/lib/keyserver,data, $hosts/ks-1/keyserver.yaml
init
cp $hosts/rome/psk.key old.key
refused 'is not evicted' kubectl-getvpn site revoke rome
test "$(grep -cFf old.key $hosts/ks-1/psk.yaml)$(grep -cFf $hosts/rome/psk.key $hosts/ks-1/psk.yaml)" = 01
grep -q 00112233445566778899001122334455 $hosts/ks-1/psk.yaml
keyserver check --config $hosts/ks-1/keyserver.yaml

sed -i 's/^format: 1/format: 2/' getvpn-site/records.yaml
refused 'upgrade kubectl-getvpn' init

//! The TLS certificates of key servers and their administrators.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair,
};
use runtime::tls::TlsFiles;

/// A certificate authority for one test.
pub struct TestCa {
    directory: PathBuf,
    issuer: Issuer<'static, KeyPair>,
}

impl TestCa {
    /// Creates a CA that writes its files to `directory`.
    pub fn new(directory: &Path) -> Self {
        let key = KeyPair::generate().expect("key");
        let mut params = CertificateParams::new(Vec::new()).expect("parameters");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate = params.self_signed(&key).expect("certificate");
        std::fs::create_dir_all(directory).expect("directory");
        std::fs::write(directory.join("ca.pem"), certificate.pem()).expect("written");
        Self { directory: directory.to_owned(), issuer: Issuer::new(params, key) }
    }

    /// Issues a certificate for 127.0.0.1, `localhost` and `name`, valid for one day.
    pub fn issue(&self, name: &str) -> TlsFiles {
        self.issue_with_validity(name, Duration::from_secs(86_400))
    }

    /// Issues a certificate that expires after `validity`, with a resolution of one second.
    pub fn issue_with_validity(&self, name: &str, validity: Duration) -> TlsFiles {
        let names = ["127.0.0.1", "localhost", name].map(str::to_owned);
        let mut params = CertificateParams::new(names).expect("parameters");
        params.not_after =
            rcgen::date_time_ymd(1970, 1, 1) + runtime::clock::since_epoch() + validity;
        self.sign(name, &params)
    }

    /// Issues a client-only certificate, like an administrator's.
    pub fn issue_for_client(&self, name: &str) -> TlsFiles {
        let mut params = CertificateParams::new(Vec::new()).expect("parameters");
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.sign(name, &params)
    }

    /// Issues a client certificate whose subject has these attributes, in the order of
    /// `openssl req -subj`.
    pub fn issue_with_subject(&self, name: &str, subject: [(DnType, &str); 3]) -> TlsFiles {
        let mut params = CertificateParams::new(Vec::new()).expect("parameters");
        params.distinguished_name = DistinguishedName::new();
        for (kind, value) in subject {
            params.distinguished_name.push(kind, value);
        }
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.sign(name, &params)
    }

    fn sign(&self, name: &str, params: &CertificateParams) -> TlsFiles {
        let key = KeyPair::generate().expect("key");
        let certificate = params.signed_by(&key, &self.issuer).expect("certificate");
        let pem = self.directory.join(format!("{name}.pem"));
        let secret = self.directory.join(format!("{name}.key"));
        std::fs::write(&pem, certificate.pem()).expect("written");
        std::fs::write(&secret, key.serialize_pem()).expect("written");
        TlsFiles { certificate: pem, key: secret, trust: self.directory.join("ca.pem") }
    }
}

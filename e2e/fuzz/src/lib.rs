//! Fuzz targets. Each one panics if a parser panics or violates a property, such as a round trip.

mod documents;
mod wire;

pub struct Target {
    pub name: &'static str,
    pub run: fn(&[u8]),
    /// Generates valid inputs for the fuzzer to start from.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

pub static TARGETS: [Target; 8] = [
    Target { name: "gikev2", run: wire::gikev2, seeds: wire::responder_seeds },
    Target { name: "gdoi", run: wire::gdoi, seeds: wire::responder_seeds },
    Target { name: "member", run: wire::member, seeds: wire::member_seeds },
    Target { name: "raft", run: wire::raft, seeds: wire::raft_seeds },
    Target {
        name: "certificate",
        run: documents::certificate,
        seeds: documents::certificate_seeds,
    },
    Target { name: "admission", run: documents::admission, seeds: documents::admission_seeds },
    Target { name: "manifest", run: documents::manifest, seeds: documents::manifest_seeds },
    Target { name: "ios", run: documents::ios, seeds: documents::ios_seeds },
];

#[cfg(test)]
mod tests {
    use std::io::Read;

    #[test]
    fn saved_corpora_pass() {
        for target in &super::TARGETS {
            let path = format!("{}/corpus/{}.tar.gz", env!("CARGO_MANIFEST_DIR"), target.name);
            let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(
                std::fs::File::open(&path).expect(&path),
            ));
            let mut count = 0;
            for entry in archive.entries().expect("an archive") {
                let mut entry = entry.expect("an entry");
                let mut input = Vec::new();
                entry.read_to_end(&mut input).expect("readable");
                let result = std::panic::catch_unwind(|| (target.run)(&input));
                assert!(result.is_ok(), "{path}: {:?}", entry.path());
                count += 1;
            }
            assert!(count > 20, "{path} has only {count} inputs");
        }
    }
}

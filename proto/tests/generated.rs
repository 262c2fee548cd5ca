//! Checks that the committed generated code matches the `.proto` files.

use sha2::{Digest as _, Sha256};
use std::fs;
use std::path::Path;

#[test]
fn the_generated_code_is_that_of_the_protocol_files() {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let generated = package.join("src/generated");
    for name in ["admin", "inference", "nvcf", "peer", "reload", "worker"] {
        let sums = fs::read_to_string(generated.join(name).with_extension("sha256")).unwrap();
        let files = sums.lines().map(|line| line.split_once("  ").unwrap());
        let mut checked = 0;
        for ((sum, file), folder) in files.zip([package, &generated]) {
            let bytes = fs::read(folder.join(file)).unwrap();
            let found: String = Sha256::digest(bytes)
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect();
            assert_eq!(
                found, sum,
                "{file} has changed: run cargo run --manifest-path proto/generate/Cargo.toml"
            );
            checked += 1;
        }
        assert_eq!(checked, 2, "{name}.sha256 names two files");
    }
}

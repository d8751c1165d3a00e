//! Tests how the program reports invalid flags.

use std::process::Command;

#[test]
fn the_error_names_the_invalid_flag() {
    let output =
        Command::new(env!("CARGO_BIN_EXE_ringmaster-differential")).args(["--seeds", "some"]).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{stderr}");
    assert!(stderr.contains("--seeds") && stderr.contains("FIRST..END"), "{stderr}");
}

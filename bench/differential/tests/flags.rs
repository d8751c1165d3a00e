//! Tests how the program reports invalid flags.

use std::process::Command;

#[test]
fn a_wrong_flag_is_named() {
    let output =
        Command::new(env!("CARGO_BIN_EXE_ringmaster-differential")).args(["--seeds", "some"]).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{said}");
    assert!(said.contains("--seeds") && said.contains("FIRST..END"), "{said}");
}

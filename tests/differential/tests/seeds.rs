//! Checks that a seed identifies a program. Because this test exists, `cargo test` also builds the
//! binary for `.ci/run`.

use std::process::Command;

fn program(seed: &str) -> Vec<u8> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_differential"));
    let output = command.args(["go", "--print", "--seeds", seed]).output().expect("the binary");
    assert!(output.status.success(), "{output:?}");
    output.stdout
}

#[test]
fn a_seed_gives_the_same_program_in_every_process() {
    assert_eq!(program("0..20"), program("0..20"));
    assert_ne!(program("7"), program("17"));
}

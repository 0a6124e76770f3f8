//! Makes the release binaries smaller with options of the linker, where the linker and the C library support them.

use std::env::consts::{ARCH, OS};
use std::path::PathBuf;
use std::process::Command;
use std::{env, fs, io};

const OPTIONS: [&str; 2] = [
    // This merges functions with the same instructions, mostly instances of generic ones. GNU ld does not have it.
    "-Wl,--icf=all",
    // This stores relocations as a bitmap, and needs glibc 2.36.
    "-Wl,-z,pack-relative-relocs",
];

/// Tries each option on a small program, and passes those that work to Cargo. Only native release builds get them.
fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=build.rs");
    // A binary for another platform cannot be tried here.
    let is_native = variable("CARGO_CFG_TARGET_ARCH") == ARCH && variable("CARGO_CFG_TARGET_OS") == OS;
    if variable("PROFILE") != "release" || !is_native {
        return Ok(());
    }

    for option in OPTIONS {
        if works(option)? {
            println!("cargo::rustc-link-arg-bins={option}");
        }
    }
    // One `tiphys-keeper` process runs for each remote command. At a fixed address its tables need no relocation, so all these
    // processes share their pages.
    if works("-no-pie")? {
        println!("cargo::rustc-link-arg-bin=tiphys-keeper=-no-pie");
    }
    Ok(())
}

/// Returns true if a trial program can be linked with the option, and then runs.
fn works(option: &str) -> io::Result<bool> {
    let program = PathBuf::from(variable("OUT_DIR")).join("trial");
    let source = program.with_extension("rs");
    fs::write(&source, "fn main() { println!(); }")?;

    let mut rustc = Command::new(variable("RUSTC"));
    rustc.arg(source).arg("-o").arg(&program).arg(format!("-Clink-arg={option}"));
    rustc.arg("--target").arg(variable("TARGET"));
    rustc.args(variable("CARGO_ENCODED_RUSTFLAGS").split('\x1f').filter(|flag| !flag.is_empty()));
    if let Ok(linker) = env::var("RUSTC_LINKER") {
        rustc.arg(format!("-Clinker={linker}"));
    }

    let is_linked = rustc.output()?.status.success();
    Ok(is_linked && Command::new(program).output().is_ok_and(|run| run.status.success()))
}

fn variable(name: &str) -> String {
    env::var(name).unwrap_or_default()
}

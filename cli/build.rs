//! Makes a release smaller by options of the linker, where the linker and the C library have them.

use std::env::consts::{ARCH, OS};
use std::path::PathBuf;
use std::process::Command;
use std::{env, fs, io};

const OPTIONS: [&str; 2] = [
    // Merges functions with the same instructions, mostly instances of generic ones. GNU ld cannot.
    "-Wl,--icf=all",
    // Stores relocations as a bitmap. Needs glibc 2.36.
    "-Wl,-z,pack-relative-relocs",
];

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=build.rs");
    // A program for another platform cannot be tried here.
    let is_native = variable("CARGO_CFG_TARGET_ARCH") == ARCH && variable("CARGO_CFG_TARGET_OS") == OS;
    if variable("PROFILE") == "release" && is_native {
        for option in OPTIONS {
            if works(option)? {
                println!("cargo::rustc-link-arg-bins={option}");
            }
        }
        // One keeper runs for each command. At a fixed address its tables need no relocation, so all share their pages.
        if works("-no-pie")? {
            println!("cargo::rustc-link-arg-bin=tiphys-keeper=-no-pie");
        }
    }
    Ok(())
}

/// True if a program that is linked with the option runs.
fn works(option: &str) -> io::Result<bool> {
    let program = PathBuf::from(variable("OUT_DIR")).join("trial");
    let source = program.with_extension("rs");
    fs::write(&source, "fn main() { println!(); }")?;
    let mut rustc = Command::new(variable("RUSTC"));
    rustc.arg(source).arg("-o").arg(&program).arg(format!("-Clink-arg={option}"));
    rustc.arg("--target").arg(variable("TARGET"));
    rustc.args(variable("CARGO_ENCODED_RUSTFLAGS").split('\x1f').filter(|flag| !flag.is_empty()));
    rustc.args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")));
    Ok(rustc.output()?.status.success()
        && Command::new(program).output().is_ok_and(|run| run.status.success()))
}

fn variable(name: &str) -> String {
    env::var(name).unwrap_or_default()
}

//! `tiphys-keeper`: the command supervisor, which is the parent process of one remote command.

fn main() -> std::process::ExitCode {
    tiphys_keeper::main(&std::env::args_os().skip(1).collect::<Vec<_>>())
}

//! Compiles the .proto files with protox, a compiler in pure Rust, so that the machine needs no `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    const FILES: [&str; 14] = [
        "authapi.proto",
        "versionapi.proto",
        "eventstreamapi.proto",
        "logstreamapi.proto",
        "terminalstreamapi.proto",
        "cloudevents.proto",
        "pprof/profile.proto",
        "repository.proto",
        "tiphys/control.proto",
        "tiphys/join.proto",
        "tiphys/manifests.proto",
        "tiphys/messages.proto",
        "tiphys/site.proto",
        "tiphys/tunnel.proto",
    ];
    println!("cargo:rerun-if-changed=proto");
    let mut descriptors = protox::compile(FILES, ["proto"])?;
    // Sorted maps make equal events have equal bytes. CloudEvents are compiled separately, because packages with an
    // extern path are not generated.
    let is_cloud_event = |package: &str| ["google.protobuf", "io.cloudevents.v1"].contains(&package);
    let mut cloudevents = descriptors.clone();
    cloudevents.file.retain(|file| is_cloud_event(file.package()));
    tonic_prost_build::configure().btree_map(".").compile_fds(cloudevents)?;
    let mut events = descriptors.clone();
    events.file.retain(|file| file.package() == "eventstreamapi" || is_cloud_event(file.package()));
    descriptors.file.retain(|file| file.package() != "eventstreamapi");
    // Channels of events reserve room for many. Boxed ones need little.
    tonic_prost_build::configure()
        .btree_map(".")
        .boxed(".eventstreamapi.Event.event")
        .codec_path("crate::small_buffers::SmallBuffers")
        .extern_path(".io.cloudevents.v1", "crate::cloudevents")
        .compile_fds(events)?;
    tonic_prost_build::configure()
        .btree_map(".")
        .bytes(".tiphys.tunnel")
        .bytes(".tiphys.manifests")
        .bytes(".tiphys.messages")
        .bytes(".repository")
        // They have credentials.
        .skip_debug([
            ".repository.ManifestRequest",
            ".repository.PathsRequest",
            ".repository.Ref",
            ".repository.RevisionRequest",
        ])
        .bytes(".principal.apis.logstreamapi")
        .bytes(".terminalstreamapi")
        .extern_path(".io.cloudevents.v1", "crate::cloudevents")
        .compile_fds(descriptors)?;
    Ok(())
}

//! `export`: prints the resources of an embedded control plane as YAML, or copies them to a cluster.

mod objects;
mod outcome;
mod target;

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};

use clap::{ArgAction, Args};
use kube::api::{DynamicObject, ListParams};
use kube::discovery::{ApiCapabilities, ApiResource, Discovery, verbs};
use kube::{Api, Client};
use tiphys_apiserver::{ApiServer, DiskError, Error};
use tiphys_kube::client::{self, Access};
use tiphys_kube::lists::list_all;

use self::objects::Stage;
use self::target::Target;
use crate::daemon::embedded;
use crate::failure::{Failure, OrFail as _};
use crate::operator::{self, Consent, DryRun, Site, Targets};
use crate::output;

/// Export an embedded control plane, or copy it to a cluster
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Examples:
  # copy all resources to a cluster
  tiphys export ./control-plane --apply --kubeconfig ~/.kube/config
  # list what would be created and changed
  tiphys export ./control-plane --apply --principal-context production --dry-run
  # save a backup, which includes secrets
  tiphys export ./control-plane > copy.yaml

The principal may be running or stopped. Server-set fields such as UIDs and owner references are left out.

--apply first checks all objects with a dry run. It asks before it changes existing objects. If private keys on the \
cluster would change, nothing is applied unless --replace-keys is given.")]
pub(super) struct Options {
    #[command(flatten)]
    folder: Folder,
    /// Apply the resources to the cluster of the new control plane instead of printing them
    #[arg(long, action = ArgAction::Set, default_value = "false")]
    apply: bool,
    /// Replace private keys on the target cluster, such as its CA's; agents that rely on them lose access
    #[arg(long, action = ArgAction::Set, default_value = "false")]
    replace_keys: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    dry_run: DryRun,
}

#[derive(Debug, Clone, Args)]
#[group(required = true, multiple = false)]
struct Folder {
    /// Directory of the embedded control plane
    #[arg(value_name = "DIR")]
    folder: Option<PathBuf>,
    /// Same as DIR
    #[arg(long, value_name = "DIR")]
    embedded: Option<PathBuf>,
}

/// Reads all objects of the embedded control plane, and prints them as YAML or applies them to a cluster.
pub(super) fn run(options: Options, targets: &Targets) -> Result<(), Failure> {
    if !options.apply {
        check_printing(&options, targets)?;
    }
    operator::run(async {
        // Connect to the target first, to fail early if it is unreachable.
        let target = if options.apply { Some(target(targets).await?) } else { None };
        // The embedded API server must stay open while its client is used.
        let (_server, source) = source(&options).await?;
        let kinds = read(&source).await?;
        if let Some(target) = target {
            return target::apply(&target, &kinds, &options).await;
        }
        for object in kinds.iter().flat_map(|kind| &kind.objects) {
            let text = serde_saphyr::to_string(object).or_fail("cannot write an object")?;
            output::text(&format!("---\n{text}"))?;
        }
        Ok(())
    })
}

/// Refuses flags that have an effect only with `--apply`, and refuses to print secrets on a terminal.
fn check_printing(options: &Options, targets: &Targets) -> Result<(), Failure> {
    let remedy = "add --apply, or leave out these flags to print";
    if targets.has_control_plane_flag {
        return Err(Failure::usage("the choice of a cluster needs --apply").remedy(remedy));
    }
    if options.consent.yes || options.replace_keys || options.dry_run.dry_run {
        return Err(Failure::usage("--yes, --replace-keys and --dry-run need --apply").remedy(remedy));
    }
    if std::io::stdout().is_terminal() {
        return Err(Failure::usage("the export contains secrets and is not printed on a terminal")
            .remedy("redirect it to a file or to another command, or add --apply"));
    }
    Ok(())
}

async fn target(targets: &Targets) -> Result<Target, Failure> {
    let Site { client, server, .. } = targets.control_plane().await?;
    client.apiserver_version().await.or_fail("cannot reach the target cluster")?;
    Ok(Target { client, server })
}

/// Returns a client for the embedded control plane, with the API server that this process has opened on its database. If a
/// running principal has the database open, the client connects to that principal instead, and the server is `None`.
async fn source(options: &Options) -> Result<(Option<ApiServer>, Client), Failure> {
    let Folder { folder, embedded } = &options.folder;
    let folder = folder.as_deref().or(embedded.as_deref()).unwrap_or_else(|| Path::new(""));
    if !embedded::exists(folder) {
        return Err(Failure::new(format!("there is no control plane in {}", folder.display()))
            .remedy("give the directory that was given to `tiphys principal --embedded`"));
    }
    match embedded::open(folder, Default::default()).await {
        Ok(server) => {
            let client = server.client();
            Ok((Some(server), client))
        }
        Err(Error::Disk(DiskError::InUse { .. })) => {
            // Users may have made another context the current one.
            let context = Some(embedded::CONTEXT.to_owned());
            let access = Access { kubeconfig: Some(embedded::kubeconfig(folder)), context };
            Ok((None, client::connect(&access).await.or_fail("cannot reach the running control plane")?))
        }
        Err(error) => Err(embedded::unusable(&error)),
    }
}

/// One kind of resource with all its exported objects.
struct ExportedKind {
    stage: Stage,
    resource: ApiResource,
    capabilities: ApiCapabilities,
    objects: Vec<DynamicObject>,
}

/// Reads all objects that can be exported, without their server-set fields, in the order in which they must be created. Kinds
/// without such objects are left out, and one object that cannot be parsed fails the whole export.
async fn read(client: &Client) -> Result<Vec<ExportedKind>, Failure> {
    let discovery = Discovery::new(client.clone()).run_aggregated().await;
    let discovery = discovery.or_fail("cannot read the control plane")?;
    let mut all = Vec::new();
    for (resource, capabilities) in discovery.groups().flat_map(|group| group.recommended_resources()) {
        let can_be_copied =
            capabilities.supports_operation(verbs::LIST) && capabilities.supports_operation(verbs::CREATE);
        if !can_be_copied {
            continue;
        }
        let Some(stage) = objects::stage(&resource) else { continue };
        let has_status = capabilities.subresources.iter().any(|(part, _)| part.plural == "status");

        let api: Api<DynamicObject> = Api::all_with(client.clone(), &resource);
        let listed = list_all(&api, ListParams::default()).await.or_fail("cannot read the control plane")?;
        let mut objects = Vec::new();
        for object in listed {
            let object = object.or_fail(format!("cannot export {}", resource.plural))?;
            objects.extend(objects::for_export(object, &resource, has_status));
        }
        if !objects.is_empty() {
            all.push(ExportedKind { stage, resource, capabilities, objects });
        }
    }
    // The order is stable, so that two exports can be compared.
    all.sort_by_key(|kind| (kind.stage, kind.resource.group.clone(), kind.resource.plural.clone()));
    Ok(all)
}

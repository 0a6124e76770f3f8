//! The routes of sessions and services, and who may use them.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use http::{StatusCode, Uri};
use tiphys_core::process::tasks;
use tiphys_model::text::with_cause;
use tiphys_runs::runner::{Caller, NewSession, Service, Session, SessionState};
use tiphys_runs::{Name, length};

use crate::api::Runner;
use crate::command_file::{CommandFile, allows};
use crate::journal::blocking;
use crate::reply::{ApiError, Query, read_json};
use crate::services::{self, Change};
use crate::sessions::{Slot, Template, Verb, not_allowed};
use crate::{account, launch};

type Shared = State<Arc<Runner>>;
type Answer<T> = Result<Json<T>, ApiError>;

pub(crate) fn routes() -> Router<Arc<Runner>> {
    Router::new()
        .route("/sessions", get(list).post(create))
        .route("/sessions/{name}", get(show).delete(destroy))
        .route("/sessions/{name}/extend", post(extend))
        .route("/sessions/{name}/{verb}", post(start_or_stop))
        .route("/services", get(list_services))
        .route("/services/{name}", get(show_service))
        .route("/services/{name}/{verb}", post(change_service))
}

fn not_found(message: String) -> ApiError {
    ApiError(StatusCode::NOT_FOUND, message)
}

/// The sessions of the command in the query, or all.
fn selected(runner: &Runner, uri: &Uri) -> Result<Vec<Arc<Slot>>, ApiError> {
    let command: Option<Name> = Query::of(uri)?.get("command")?;
    let mut slots = runner.sessions.all();
    slots.retain(|slot| command.as_ref().is_none_or(|command| slot.is_of(command)));
    Ok(slots)
}

fn find(runner: &Runner, name: &str, uri: &Uri) -> Result<Arc<Slot>, ApiError> {
    let command: Option<Name> = Query::of(uri)?.get("command")?;
    runner.sessions.find(&name.parse().map_err(ApiError::bad_request)?, command.as_ref())
}

fn find_service(runner: &Runner, name: &str, uri: &Uri) -> Result<(Arc<Slot>, Name), ApiError> {
    let (session, service) =
        name.split_once('.').ok_or_else(|| ApiError::bad_request("write SESSION.NAME"))?;
    Ok((find(runner, session, uri)?, service.parse().map_err(ApiError::bad_request)?))
}

/// Reads the file of a session.
async fn file(runner: &Runner, command: &Name) -> Result<CommandFile, ApiError> {
    let (commands, command) = (runner.commands.clone(), command.clone());
    blocking(move || commands.get(&command)).await?.map_err(ApiError::bad_request)
}

fn check_allow(allow: &[String], command: &Name, caller: &Caller) -> Result<(), ApiError> {
    match allows(allow, caller) {
        true => Ok(()),
        false => Err(not_allowed(format!(
            "the file of {command} does not allow {}; see its key `allow`",
            caller.user
        ))),
    }
}

/// Lets a caller start something, and returns the description in the file.
async fn may_start(runner: &Runner, command: &Name, caller: &Caller) -> Result<Template, ApiError> {
    let file = file(runner, command).await?;
    check_allow(&file.allow, command, caller)?;
    let account = launch::account(&file).map_err(ApiError::bad_request)?;
    let spec =
        file.session.ok_or_else(|| ApiError::bad_request(format!("the file of {command} has no session")))?;
    if let Some(reason) = &caller.pause {
        return Err(ApiError(StatusCode::CONFLICT, with_cause("the fleet is paused", reason)));
    }
    let account = account::is_root().then_some((account.uid, account.gid));
    Ok(Template { spec, account, allow: file.allow })
}

/// Lets a caller end something, also during a pause and when the file is gone.
async fn may_end(runner: &Runner, slot: &Slot, caller: &Caller) -> Result<(), ApiError> {
    let command = slot.session().command;
    let recorded = |_| slot.read(|record| record.allow.clone());
    check_allow(&file(runner, &command).await.map_or_else(recorded, |file| file.allow), &command, caller)
}

/// Does a change to its end, also if the caller leaves, and writes its line of the audit log.
async fn audited<T: Send + 'static>(
    verb: &'static str,
    (name, command): (String, Name),
    user: String,
    change: impl Future<Output = Result<T, ApiError>> + Send + 'static,
) -> Result<T, ApiError> {
    let task = tasks::spawn(async move {
        let changed = change.await;
        let why = changed.as_ref().err().map(|ApiError(_, why)| why);
        let stage = if why.is_some() { "refused" } else { "order" };
        tracing::info!(target: "audit", stage, verb, session = name, %command, user, why);
        changed
    });
    task.await.map_err(std::io::Error::other)?
}

async fn list(State(runner): Shared, uri: Uri) -> Answer<Vec<Session>> {
    Ok(Json(selected(&runner, &uri)?.iter().map(|slot| slot.session()).collect()))
}

async fn show(State(runner): Shared, Path(name): Path<String>, uri: Uri) -> Answer<Session> {
    Ok(Json(find(&runner, &name, &uri)?.session()))
}

async fn create(
    State(runner): Shared,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    body: Body,
) -> Answer<Session> {
    let new: NewSession = read_json(body).await?;
    if Query::of(&uri)?.get::<Name>("command")?.is_some_and(|command| command != new.command) {
        return Err(ApiError::bad_request("query and body name different commands"));
    }
    let subject = (new.name.to_string(), new.command.clone());
    let slot = audited("create", subject, caller.user.clone(), async move {
        let template = may_start(&runner, &new.command, &caller).await?;
        runner.sessions.create(new, &caller.user, template).await
    });
    Ok(Json(slot.await?.settled().await))
}

async fn request(runner: Arc<Runner>, slot: Arc<Slot>, verb: Verb, caller: Caller) -> Answer<Session> {
    let Session { name, command, .. } = slot.session();
    let slot = audited(verb.into(), (name.to_string(), command.clone()), caller.user.clone(), async move {
        match verb {
            Verb::Start => drop(may_start(&runner, &command, &caller).await?),
            Verb::Stop | Verb::Destroy => may_end(&runner, &slot, &caller).await?,
        }
        runner.sessions.request(&slot, verb).await.map(|()| slot)
    });
    Ok(Json(slot.await?.settled().await))
}

async fn start_or_stop(
    State(runner): Shared,
    Extension(caller): Extension<Caller>,
    Path((name, verb)): Path<(String, String)>,
    uri: Uri,
) -> Answer<Session> {
    let verb = match verb.as_str() {
        "start" => Verb::Start,
        "stop" => Verb::Stop,
        _ => return Err(not_found("a session has the verbs start, stop and extend".to_owned())),
    };
    let slot = find(&runner, &name, &uri)?;
    request(runner, slot, verb, caller).await
}

/// Also during a pause, which must not cost a workspace.
async fn extend(
    State(runner): Shared,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
    uri: Uri,
) -> Answer<Session> {
    let slot = find(&runner, &name, &uri)?;
    let ttl = Query::of(&uri)?.get::<String>("ttl")?.as_deref().map(length).transpose();
    let (ttl, command) = (ttl.map_err(ApiError::bad_request)?, slot.session().command);
    let extended = audited("extend", (name, command.clone()), caller.user.clone(), async move {
        let template = may_start(&runner, &command, &Caller { pause: None, ..caller }).await?;
        runner.sessions.extend(&slot, ttl, &template.spec).await.map(|()| slot.session())
    });
    extended.await.map(Json)
}

async fn destroy(
    State(runner): Shared,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
    uri: Uri,
) -> Answer<Session> {
    let name: Name = name.parse().map_err(ApiError::bad_request)?;
    if runner.sessions.find(&name, None).is_ok() {
        let slot = find(&runner, name.as_str(), &uri)?;
        return request(runner, slot, Verb::Destroy, caller).await;
    }
    let now = jiff::Timestamp::now();
    Ok(Json(Session {
        command: Query::of(&uri)?.get("command")?.unwrap_or_else(|| name.clone()),
        name,
        provider: String::new(),
        state: SessionState::Gone,
        message: "no session has this name".to_owned(),
        by: String::new(),
        created: now,
        expires: now,
    }))
}

async fn list_services(State(runner): Shared, uri: Uri) -> Answer<Vec<Service>> {
    Ok(Json(services::list(&runner.sessions, &selected(&runner, &uri)?).await))
}

async fn show_service(State(runner): Shared, Path(name): Path<String>, uri: Uri) -> Answer<Service> {
    let (slot, name) = find_service(&runner, &name, &uri)?;
    services::status(&runner.sessions, &slot, &name).await.map(Json)
}

async fn change_service(
    State(runner): Shared,
    Extension(caller): Extension<Caller>,
    Path((whole, verb)): Path<(String, String)>,
    uri: Uri,
) -> Answer<Service> {
    let verb = ["start", "stop", "update"].into_iter().find(|known| *known == verb);
    let verb = verb.ok_or_else(|| not_found("a service has the verbs start, stop and update".to_owned()))?;
    let (slot, name) = find_service(&runner, &whole, &uri)?;
    let command = slot.session().command;
    let changed = audited(verb, (whole, command.clone()), caller.user.clone(), async move {
        let change = match verb {
            "stop" => may_end(&runner, &slot, &caller).await.map(|()| Change::Stop)?,
            "start" => may_start(&runner, &command, &caller).await.map(|_| Change::Start)?,
            _ => {
                let spec = may_start(&runner, &command, &caller).await?.spec.services.remove(&name);
                Change::Update(
                    spec.ok_or_else(|| not_found(format!("the file of {command} has no service {name}")))?,
                )
            }
        };
        services::change(&runner.sessions, &slot, &name, change).await?;
        Ok((runner, slot, name))
    });
    let (runner, slot, name) = changed.await?;
    services::status(&runner.sessions, &slot, &name).await.map(Json)
}

//! Services: the ports of a session, each with a check, and the programs behind them.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use http::StatusCode;
use tiphys_runs::Name;
use tiphys_runs::runner::{Service, SessionState};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::providers::inside;
use crate::providers::spec::ServiceSpec;
use crate::reply::ApiError;
use crate::sessions::{Record, Sessions, Slot, conflict};

/// Longest wait for a check, including that for its turn.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);
/// Each check starts programs.
static CHECKS: Semaphore = Semaphore::const_new(8);

pub(crate) enum Change {
    Start,
    Stop,
    /// Restarts it with this description.
    Update(ServiceSpec),
}

fn unknown(slot: &Slot, name: &Name) -> ApiError {
    let message = format!("the session {} has no service {name}", slot.session().name);
    ApiError(StatusCode::NOT_FOUND, message)
}

pub(crate) async fn list(sessions: &Sessions, slots: &[Arc<Slot>]) -> Vec<Service> {
    let names = |slot: &Slot| slot.read(|record| Vec::from_iter(record.spec.services.keys().cloned()));
    let services: Vec<_> =
        slots.iter().flat_map(|slot| names(slot).into_iter().map(move |name| (slot, name))).collect();
    let checked = join_all(services.iter().map(|(slot, name)| status(sessions, slot, name))).await;
    checked.into_iter().flatten().collect()
}

/// Checks a service now.
pub(crate) async fn status(sessions: &Sessions, slot: &Slot, name: &Name) -> Result<Service, ApiError> {
    let read = |record: &Record| {
        Some((record.spec.services.get(name)?.clone(), record.stopped_services.contains(name)))
    };
    let ((spec, is_stopped), session) = (slot.read(read).ok_or_else(|| unknown(slot, name))?, slot.session());
    let check = async {
        let _turn = CHECKS.acquire().await;
        Box::pin(inside::check_service(&sessions.instance(slot), name, &spec)).await
    };
    let (state, message) = if session.state != SessionState::Running {
        ("stopped", format!("its session is {}", <&str>::from(session.state)))
    } else if is_stopped {
        ("stopped", String::new())
    } else {
        match timeout(CHECK_TIMEOUT, check).await {
            Ok(Ok(())) => ("healthy", String::new()),
            Ok(Err(error)) => ("unhealthy", error.to_string()),
            Err(_) => ("unhealthy", "it could not be checked in time".to_owned()),
        }
    };
    let name = format!("{}.{name}", session.name);
    Ok(Service { name, command: session.command, port: spec.port.get(), state: state.to_owned(), message })
}

/// # Cancel safety
/// It must run to its end.
pub(crate) async fn change(
    sessions: &Sessions,
    slot: &Slot,
    name: &Name,
    change: Change,
) -> Result<(), ApiError> {
    let work = async {
        let _working = slot.working.lock().await;
        let spec = match &change {
            Change::Update(spec) => Some(spec.clone()),
            Change::Start | Change::Stop => slot.read(|record| record.spec.services.get(name).cloned()),
        };
        let spec = spec.ok_or_else(|| unknown(slot, name))?;
        if spec.argv.is_empty() && !matches!(change, Change::Update(_)) {
            let message =
                format!("the service {name} has no argv, so the runner neither starts nor stops it");
            return Err(ApiError(StatusCode::CONFLICT, message));
        }
        let failed = |verb, error| {
            ApiError(StatusCode::CONFLICT, format!("cannot {verb} the service {name}: {error}"))
        };
        let instance = sessions.instance(slot);
        if !matches!(change, Change::Start) {
            inside::stop_service(&instance, name).await.map_err(|error| failed("stop", error))?;
        }
        let is_stopped = matches!(change, Change::Stop);
        let note = |record: &mut Record| {
            record.spec.services.insert(name.clone(), spec.clone());
            record.stopped_services.retain(|other| other != name);
            record.stopped_services.extend(is_stopped.then(|| name.clone()));
        };
        sessions.change(slot, note).await;
        if !is_stopped && !spec.argv.is_empty() {
            inside::start_service(&instance, name, &spec.argv)
                .await
                .map_err(|error| failed("start", error))?;
        }
        Ok(())
    };
    tokio::select! {
        biased;
        () = slot.reaches(|state| state != SessionState::Running) => Err(conflict(&slot.session(), "change a service")),
        done = work => done,
    }
}

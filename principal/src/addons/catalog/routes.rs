//! Lists the services that clusters export to the catalog.

use axum::Json;
use http::StatusCode;
use tiphys_admin::catalog::ExportedService;

use crate::addons::catalog::Catalog;
use crate::endpoint::row::Row;
use crate::endpoint::{FLEET, Refused, Running};

async fn services(Running(catalog): Running<Catalog>) -> Result<Json<Vec<ExportedService>>, Refused> {
    let unread = "the principal cannot read the ConfigMaps in the namespace tiphys-catalog; `tiphys validate` says why";
    catalog.services().map(Json).ok_or_else(|| Refused(StatusCode::SERVICE_UNAVAILABLE, unread.to_owned()))
}

/// Returns the row that lists the exported services.
pub(crate) fn rows() -> Vec<Row> {
    vec![Row::get("/api/catalog/services", FLEET, "The services that clusters export", services)]
}

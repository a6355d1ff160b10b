//! Routes requests to endpoints.

use super::connz::{ConnzOptions, connz};
use super::healthz::{HealthzOptions, healthz};
use super::jsz::{JszError, JszOptions, RequestedDetails, jsz};
use super::request::{Request, Resolution, normalize_base_path};
use super::response::{Response, Status};
use super::subsz::{SubszOptions, subsz};
use super::{
    CountedEndpoint, accountz, accstatz, debug, links, metrics, parameters, queues, raftz, root,
    statusz, varz,
};
use crate::server::ServerServices;
use nats_base::http::query::Query;
use nats_base::runbook;
use parser::compat::json_write;
use parser::compat::quote::quoted;
use serde::Serialize;
use std::sync::Arc;

/// Answers a request.
pub(crate) fn respond(server: &Arc<ServerServices>, request: &Request) -> Response {
    let base_path = normalize_base_path(&server.core().options().http_base_path);
    let endpoint = match request.resolve(&base_path) {
        Resolution::Endpoint(endpoint) => endpoint,
        Resolution::Answer(response) => return response,
    };
    let result = document(server, &endpoint, request, &base_path);
    result.unwrap_or_else(|text| Response::error(Status::BadRequest, &text))
}

/// The reply of an endpoint, or the text of a 400.
fn document(
    server: &Arc<ServerServices>,
    endpoint: &str,
    request: &Request,
    base_path: &str,
) -> Result<Response, String> {
    let query = &request.query;
    let count = |endpoint| server.monitor.count(endpoint);
    match endpoint {
        "/" => {
            count(CountedEndpoint::Root);
            Ok(Response::html(root::page(base_path)))
        }
        "/varz" => {
            count(CountedEndpoint::Varz);
            Ok(indented(&varz::varz(server)))
        }
        "/connz" => {
            // `/connz` and `/routez` are counted only if their parameters are valid.
            let options = ConnzOptions::from_query(query)?;
            count(CountedEndpoint::Connz);
            Ok(indented(&connz(server, &options).map_err(|error| error.to_string())?))
        }
        "/routez" => {
            let subscriptions = parameters::subscriptions(query)?;
            count(CountedEndpoint::Routez);
            Ok(indented(&links::routez(server, subscriptions)))
        }
        "/gatewayz" => {
            count(CountedEndpoint::Gatewayz);
            let options = links::GatewayzOptions {
                name: query.get("gw_name").to_owned(),
                subscriptions: parameters::subscriptions(query)?,
                accounts: parameters::bool(query, "accs")?,
                account: query.get("acc_name").to_owned(),
            };
            Ok(indented(&links::gatewayz(server, &options)))
        }
        "/leafz" => {
            count(CountedEndpoint::Leafz);
            let subscriptions = parameters::bool(query, "subs")?;
            Ok(indented(&links::leafz(server, subscriptions, query.get("acc"))))
        }
        "/subsz" | "/subscriptionsz" => {
            count(CountedEndpoint::Subsz);
            Ok(indented(&subsz(server.core(), &SubszOptions::from_query(query)?)?))
        }
        "/accountz" => {
            count(CountedEndpoint::Accountz);
            Ok(indented(&accountz::accountz(server, query.get("acc"))?))
        }
        "/accstatz" => {
            count(CountedEndpoint::Accstatz);
            Ok(indented(&accstatz::accstatz(server, parameters::bool(query, "unused")?)))
        }
        "/jsz" => {
            count(CountedEndpoint::Jsz);
            match jsz(server, &jsz_options(query)?) {
                Ok(document) => Ok(indented(&document)),
                Err(error @ JszError::NotLeader) => Err(error.to_string()),
                Err(error @ JszError::SilentShard) => Ok(unavailable(error)),
            }
        }
        "/healthz" => {
            count(CountedEndpoint::Healthz);
            health(server, query)
        }
        "/runbook" => Ok(Response::html(runbook::page().as_bytes().to_vec())),
        "/statusz" => statusz::statusz(server, query),
        "/ipqueuesz" => {
            let all = parameters::bool(query, "all")?;
            let queues = queues::queues(server, all, query.get("queues"), false);
            let body = json_write::to_vec_indented(&queues, "   ").unwrap_or_default();
            Ok(Response::json(Status::Ok, body))
        }
        "/raftz" => Ok(match raftz::raftz(server, query.get("acc"), query.get("group")) {
            Ok(Some(groups)) => {
                let body = json_write::to_vec_indented(&groups, "   ").unwrap_or_default();
                Response::json(Status::Ok, body)
            }
            Ok(None) => Response::error(Status::NotFound, "No Raft nodes registered"),
            Err(error) => unavailable(error),
        }),
        "/metrics" => {
            let format = metrics::Format::preferred(&request.accept);
            let body = metrics::metrics(server, query, format)?;
            Ok(Response::metrics(format.content_type(), body))
        }
        "/stacksz" => Ok(Response::json(Status::Ok, debug::stacks())),
        "/debug/vars" => Ok(Response::variables(debug::vars())),
        // Any other path is not found.
        _ => Ok(Response::not_found()),
    }
}

fn unavailable(error: JszError) -> Response {
    let body = serde_json::json!({ "error": error.to_string() });
    Response::json(Status::ServiceUnavailable, body.to_string().into_bytes())
}

fn indented(document: &impl Serialize) -> Response {
    // Plain structures in memory always serialise.
    Response::json(Status::Ok, json_write::to_vec_indented(document, "  ").unwrap_or_default())
}

fn jsz_options(query: &Query) -> Result<JszOptions, String> {
    // The order of parsing determines which of several invalid parameters is reported.
    let mut requested = RequestedDetails {
        account: query.get("acc").to_owned(),
        accounts: parameters::bool(query, "accounts")?,
        streams: parameters::bool(query, "streams")?,
        consumers: parameters::bool(query, "consumers")?,
        direct_consumers: parameters::bool(query, "direct-consumers")?,
        config: parameters::bool(query, "config")?,
        offset: parameters::int(query, "offset")?,
        limit: parameters::int(query, "limit")?,
        ..RequestedDetails::default()
    };
    let leader_only = parameters::bool(query, "leader-only")?;
    requested.raft = parameters::bool(query, "raft")?;
    requested.stream_leader_only = parameters::bool(query, "stream-leader-only")?;
    Ok(JszOptions { leader_only, wanted: requested.into() })
}

fn health(server: &ServerServices, query: &Query) -> Result<Response, String> {
    let log = &server.core().log;
    let js_enabled = parameters::bool(query, "js-enabled")?;
    if js_enabled {
        log_warn!(log, "Healthcheck: js-enabled deprecated, use js-enabled-only instead");
    }
    let options = HealthzOptions {
        js_enabled_only: parameters::bool(query, "js-enabled-only")? || js_enabled,
        js_server_only: parameters::bool(query, "js-server-only")?,
        js_meta_only: parameters::bool(query, "js-meta-only")?,
        details: parameters::bool(query, "details")?,
        account: query.get("account").to_owned(),
        stream: query.get("stream").to_owned(),
        consumer: query.get("consumer").to_owned(),
    };

    let (status, document) = healthz(server, &options);
    if !document.error.is_empty() {
        log_warn!(log, "Healthcheck failed: {}", quoted(&document.error));
    } else if !document.errors.is_empty() {
        log_warn!(log, "Healthcheck failed: {} errors", document.errors.len());
    }
    Ok(Response::json(status, json_write::to_vec(&document).unwrap_or_default()))
}

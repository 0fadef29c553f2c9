//! Rejects unknown query parameters, so that a misspelled `dry_run` cannot submit a job.

use std::collections::BTreeMap;

use axum::{
    extract::{MatchedPath, Query, Request},
    http::{Method, Uri},
    middleware::Next,
    response::{IntoResponse, Response},
};
use utoipa::openapi::{
    OpenApi, RefOr,
    path::{Operation, ParameterIn},
};

use super::{Problem, extract::DEFAULT_USER};

/// The query parameters of each route and method, taken from the OpenAPI document.
#[derive(Debug, Default)]
pub struct Parameters(BTreeMap<(String, Method), Vec<String>>);

impl Parameters {
    pub fn new(description: &OpenApi) -> Parameters {
        let mut known = BTreeMap::new();
        for (path, item) in &description.paths.paths {
            let operations = [
                (Method::GET, &item.get),
                (Method::POST, &item.post),
                (Method::PUT, &item.put),
                (Method::PATCH, &item.patch),
                (Method::DELETE, &item.delete),
            ];
            for (method, operation) in operations {
                if let Some(operation) = operation {
                    known.insert((path.clone(), method), in_query(operation));
                }
            }
        }
        Parameters(known)
    }

    /// Fails if `uri` has a query parameter that this route and method do not accept.
    fn check(&self, route: &str, method: &Method, uri: &Uri) -> Result<(), Problem> {
        let method = if *method == Method::HEAD { &Method::GET } else { method };
        let known = self.0.get(&(route.to_owned(), method.clone()));
        let Some(known) = known.filter(|_| uri.query().is_some()) else { return Ok(()) };
        let Query(given) = Query::<Vec<(String, String)>>::try_from_uri(uri)?;
        let is_known = |name: &String| {
            known.contains(name) || (name == DEFAULT_USER && route.starts_with("/v1/jobs/{id}"))
        };
        let Some((unknown, _)) = given.iter().find(|(name, _)| !is_known(name)) else {
            return Ok(());
        };
        let known = match &known[..] {
            [] => String::from("it takes no parameters"),
            known => format!("valid parameters: {}", known.join(", ")),
        };
        let detail = format!("unknown parameter `{unknown}` for {method} {route}; {known}");
        Err(Problem::invalid(detail))
    }
}

fn in_query(operation: &Operation) -> Vec<String> {
    let parameters =
        operation.parameters.iter().flatten().filter_map(|parameter| match parameter {
            RefOr::T(parameter) => Some(parameter),
            RefOr::Ref(_) => None,
        });
    let in_query = parameters.filter(|it| matches!(it.parameter_in, ParameterIn::Query));
    in_query.map(|it| it.name.clone()).collect()
}

/// Middleware that rejects requests with unknown query parameters.
pub async fn reject_unknown(known: &Parameters, request: Request, next: Next) -> Response {
    let route = request.extensions().get::<MatchedPath>().map_or("", MatchedPath::as_str);
    match known.check(route, request.method(), request.uri()) {
        Ok(()) => next.run(request).await,
        Err(problem) => problem.into_response(),
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    #[test]
    fn rejects_undocumented_parameters() {
        let (_, description) = super::super::api_routes();
        let known = Parameters::new(&description);
        let mut output = String::new();
        for (method, route, query) in [
            ("GET", "/v1/jobs", ""),
            ("GET", "/v1/jobs", "limit=1&status=RUNNING"),
            ("HEAD", "/v1/jobs", "limits=1"),
            ("POST", "/v1/jobs", "strict=true&dry%2Drun=true"),
            ("POST", "/v1/jobs/{id}/cancel", "force"),
        ] {
            let uri = format!("/?{query}").parse().expect("valid URI");
            let method = method.parse().expect("valid method");
            let checked = known.check(route, &method, &uri);
            let problem = checked.map_or_else(|it| format!("{it:?}"), |()| String::from("fine"));
            output += &format!("{method} {route}?{query}: {problem}\n");
        }
        expect![[r#"
            GET /v1/jobs?: fine
            GET /v1/jobs?limit=1&status=RUNNING: fine
            HEAD /v1/jobs?limits=1: Problem { kind: "about:blank", title: "Bad Request", status: 400, detail: "unknown parameter `limits` for GET /v1/jobs; valid parameters: status, user, queue, name, search, reason, since, active, limit, cursor, spec", reason: None }
            POST /v1/jobs?strict=true&dry%2Drun=true: Problem { kind: "about:blank", title: "Bad Request", status: 400, detail: "unknown parameter `dry-run` for POST /v1/jobs; valid parameters: dry_run, strict, user, default_user", reason: None }
            POST /v1/jobs/{id}/cancel?force: Problem { kind: "about:blank", title: "Bad Request", status: 400, detail: "unknown parameter `force` for POST /v1/jobs/{id}/cancel; it takes no parameters", reason: None }
        "#]].assert_eq(&output);
    }
}

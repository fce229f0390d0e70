//! The parts that all requests to change the catalog share: query parameters, preconditions and the body.

use axum::Json;
use axum::body::Body;
use axum::extract::{FromRequest, Query, Request};
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::Response;
use phalanx_admin::{CatalogSource, Document, Edit, EditRefusal, EditRequest, Tagged};
use phalanx_config::{DocumentFormat, shown};

use crate::bodies::{self, BODY_TIMEOUT, MAX_DOCUMENT_BYTES, large_response};
use crate::caller::Caller;
use crate::error_response::ApiError;
use crate::preconditions::{Preconditions, with_etag};

/// The media type of TOML.
pub(crate) const TOML: &str = "application/toml";

/// The query parameters that every change takes.
const COMMON_PARAMETERS: [&str; 5] = ["dry_run", "force", "take_addresses", "site", "author"];

/// A query string in which every parameter is known, and is given once.
pub(crate) struct Parameters(Vec<(String, String)>);

impl Parameters {
    pub(crate) fn of(uri: &Uri, known: &[&str]) -> Result<Self, ApiError> {
        let Query(pairs) = Query::<Vec<(String, String)>>::try_from_uri(uri)
            .map_err(|_| ApiError::new(StatusCode::BAD_REQUEST, "invalid query string: see /openapi.json"))?;
        for (index, (name, _)) in pairs.iter().enumerate() {
            if !known.contains(&name.as_str()) {
                let error = format!("unknown parameter {}: use {}", shown(name), known.join(", "));
                return Err(ApiError::bad_parameter(name, error));
            }
            if pairs[..index].iter().any(|(earlier, _)| earlier == name) {
                return Err(ApiError::bad_parameter(name, format!("{name} is given twice: remove one")));
            }
        }
        Ok(Self(pairs))
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(given, _)| given == name).map(|(_, value)| value.as_str())
    }

    /// Parses a parameter, if it is given. The error of `parse` says what was expected.
    pub(crate) fn parsed<T>(
        &self,
        name: &str,
        parse: impl FnOnce(&str) -> Result<T, String>,
    ) -> Result<Option<T>, ApiError> {
        let value = self.get(name).map(parse).transpose();
        value.map_err(|expected| ApiError::bad_parameter(name, format!("invalid {name}: {expected}")))
    }

    /// Reads `site`. An empty one is refused, because it usually stands for a variable that was not set.
    pub(crate) fn site(&self) -> Result<Option<String>, ApiError> {
        self.parsed("site", |name| match name {
            "" => Err("expected the name of a site".to_owned()),
            name => Ok(name.to_owned()),
        })
    }

    pub(crate) fn flag(&self, name: &str) -> Result<bool, ApiError> {
        match self.get(name) {
            Some("true") => Ok(true),
            None | Some("false") => Ok(false),
            Some(_) => {
                Err(ApiError::bad_parameter(name, format!("{name} must be true or false: use {name}=true")))
            }
        }
    }
}

/// A request to change the catalog, whose body has not been read yet. Only a request with `PRUNES` takes `prune`.
pub(crate) struct PendingEdit<const PRUNES: bool = false> {
    caller: Caller,
    author: String,
    dry_run: bool,
    pub(crate) force: bool,
    take_addresses: bool,
    site: Option<String>,
    pub(crate) prune: bool,
    preconditions: Preconditions,
    format: DocumentFormat,
    body: Body,
}

impl<S: Sync, const PRUNES: bool> FromRequest<S> for PendingEdit<PRUNES> {
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &S) -> Result<Self, ApiError> {
        let (mut head, body) = request.into_parts();
        let caller: Caller =
            head.extensions.remove().ok_or_else(|| ApiError::bug("the caller is unknown"))?;
        let known: Vec<&str> = COMMON_PARAMETERS.into_iter().chain(PRUNES.then_some("prune")).collect();
        let parameters = Parameters::of(&head.uri, &known)?;
        Ok(Self {
            author: caller.author(parameters.get("author").unwrap_or_default()),
            caller,
            dry_run: parameters.flag("dry_run")?,
            force: parameters.flag("force")?,
            take_addresses: parameters.flag("take_addresses")?,
            site: parameters.site()?,
            prune: parameters.flag("prune")?,
            preconditions: Preconditions::of(&head.headers)?,
            format: format(&head.headers),
            body,
        })
    }
}

impl<const PRUNES: bool> PendingEdit<PRUNES> {
    /// Reads the body.
    pub(crate) async fn document(&mut self) -> Result<Document, ApiError> {
        let bytes = bodies::read(std::mem::take(&mut self.body), MAX_DOCUMENT_BYTES, BODY_TIMEOUT).await?;
        let text = String::from_utf8(bytes.into()).map_err(|_| {
            ApiError::new(StatusCode::BAD_REQUEST, "the request body is not UTF-8: send JSON or TOML as text")
        })?;
        Ok(Document { text, format: self.format })
    }

    /// Refuses a request that has a body, in which the client may have put an option such as `dry_run`.
    pub(crate) async fn no_document(&mut self) -> Result<(), ApiError> {
        if self.document().await?.text.is_empty() {
            return Ok(());
        }
        let error = "this request takes no body, nothing was changed: give options as query parameters";
        Err(ApiError::new(StatusCode::BAD_REQUEST, error))
    }

    /// Has `source` make the change, and returns the response.
    pub(crate) async fn submit(
        self,
        source: std::sync::Arc<impl CatalogSource>,
        edit: Edit,
    ) -> Result<Response, ApiError> {
        let Self { caller, author, dry_run, force, take_addresses, site, preconditions, .. } = self;
        let Preconditions { if_match, if_none_match } = preconditions;
        let action = describe(&edit);
        let outcome = source.edit(EditRequest {
            edit,
            dry_run,
            force,
            take_addresses,
            site,
            author: author.clone(),
            if_match,
            if_none_match,
        });
        let Tagged { value, etag } =
            if dry_run { outcome.await? } else { caller.logged(&action, &author, outcome).await? };
        Ok(with_etag(large_response(|| Json(value)).await, etag.as_deref()))
    }
}

impl From<EditRefusal> for ApiError {
    fn from(refusal: EditRefusal) -> Self {
        match refusal {
            EditRefusal::Invalid(errors) => Self::invalid(errors),
            EditRefusal::Precondition(error) => Self::new(StatusCode::PRECONDITION_FAILED, error),
            EditRefusal::Other(refusal) => refusal.into(),
        }
    }
}

/// Any body that is not labelled as TOML is JSON, so that `curl -d` works without a header.
fn format(headers: &HeaderMap) -> DocumentFormat {
    let media_type =
        headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()?.split(';').next());
    if media_type.is_some_and(|media_type| media_type.trim().eq_ignore_ascii_case(TOML)) {
        DocumentFormat::Toml
    } else {
        DocumentFormat::Json
    }
}

/// Names an edit for the log.
fn describe(edit: &Edit) -> String {
    match edit {
        Edit::Apply { prune: false, .. } => "apply".to_owned(),
        Edit::Apply { prune: true, .. } => "apply and prune".to_owned(),
        Edit::Rollback { revision } => format!("roll back to revision {}", shown(revision)),
        Edit::Acknowledge => "acknowledge conflicts".to_owned(),
        Edit::PutService { service, .. } => format!("put service {}", shown(service)),
        Edit::RemoveService { service } => format!("remove service {}", shown(service)),
        Edit::PutBackend { service, backend, .. } => {
            format!("put backend {} of {}", shown(backend), shown(service))
        }
        Edit::RemoveBackend { service, backend } => {
            format!("remove backend {} of {}", shown(backend), shown(service))
        }
    }
}

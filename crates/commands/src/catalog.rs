//! The commands of the service catalog: `phalanx apply`, `service`, `backend` and `export`.

mod apply;
mod backend;
mod edit;
mod export;
mod service;

pub use apply::Apply;
pub(crate) use apply::apply;
pub use backend::BackendCommand;
pub(crate) use backend::backend;
pub(crate) use edit::EXIT_STATUS;
pub use export::Export;
pub(crate) use export::export;
pub use service::ServiceCommand;
pub(crate) use service::service;

//! The HTTP routes of a port, as doors declare them.

use std::{future::Future, sync::Arc};

use futures_util::future::BoxFuture;
use heliograph_websocket as websocket;
use http::{Method, request::Parts};

use crate::{
    Answer, Call, CpuBudget, Problem,
    table::{Asked, Resource, Table},
    upgrade::{Accept, SubProtocol, Upgrade},
};

/// Two doors want to answer the same.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what} is declared by `{door}` and was declared before: each thing has one door")]
pub struct DeclaredTwice {
    /// What, in words.
    pub what: String,
    /// Who came second.
    pub door: &'static str,
}

/// What answers a call: an `async fn(&D, &mut Call) -> Result<Answer, Problem>`.
pub trait Handle<'a, D: 'a>: Send + Sync {
    /// What it answers.
    type Answered: Future<Output = Result<Answer, Problem>> + Send + 'a;

    /// Answers.
    fn call(&self, door: &'a D, call: &'a mut Call) -> Self::Answered;
}

impl<'a, D: 'a, F, A> Handle<'a, D> for F
where
    F: Fn(&'a D, &'a mut Call) -> A + Send + Sync,
    A: Future<Output = Result<Answer, Problem>> + Send + 'a,
{
    type Answered = A;

    fn call(&self, door: &'a D, call: &'a mut Call) -> A {
        self(door, call)
    }
}

/// The HTTP routes of one port, as one door adds to them.
pub struct Routes<'a> {
    pub(crate) table: &'a mut Table,
    pub(crate) door: &'static str,
    pub(crate) twice: &'a mut Option<DeclaredTwice>,
    /// The budget that these routes are charged to.
    pub(crate) cpu: CpuBudget,
    /// See [`Routes::for_watchers`].
    pub(crate) is_for_watchers: bool,
    /// See [`Routes::for_everybody`].
    pub(crate) is_for_everybody: bool,
}

impl Routes<'_> {
    /// Answers GET (and HEAD) of a path. `{name}` in it stands for one part: see [`Call::parameter`]. `name`
    /// is the route's in metrics.
    pub fn get<D, H>(
        &mut self,
        path: &str,
        name: &'static str,
        door: &Arc<D>,
        handle: H,
    ) -> &mut Self
    where
        D: Send + Sync + 'static,
        H: for<'a> Handle<'a, D> + 'static,
    {
        self.route(Method::GET, path, name, door, handle)
    }

    /// Answers POST of a path; otherwise as [`Routes::get`].
    pub fn post<D, H>(
        &mut self,
        path: &str,
        name: &'static str,
        door: &Arc<D>,
        handle: H,
    ) -> &mut Self
    where
        D: Send + Sync + 'static,
        H: for<'a> Handle<'a, D> + 'static,
    {
        self.route(Method::POST, path, name, door, handle)
    }

    /// Answers a method of a path; otherwise as [`Routes::get`].
    pub fn route<D, H>(
        &mut self,
        method: Method,
        path: &str,
        name: &'static str,
        door: &Arc<D>,
        handle: H,
    ) -> &mut Self
    where
        D: Send + Sync + 'static,
        H: for<'a> Handle<'a, D> + 'static,
    {
        let (door, handle, cpu) = (Arc::clone(door), Arc::new(handle), self.cpu.clone());
        let handle = move |mut call: Call| -> BoxFuture<'static, _> {
            let (door, handle, cpu) = (Arc::clone(&door), Arc::clone(&handle), cpu.clone());
            Box::pin(async move {
                let mut answered = if cpu.is_limited() {
                    // Boxed, so that routes without a limit do not reserve memory for it.
                    Box::pin(cpu.limit_request(call.source(), handle.call(&door, &mut call))).await
                } else {
                    handle.call(&door, &mut call).await
                };
                if let Some(pace) = call.pace.take() {
                    answered = answered.map(|answer| answer.map(|said| said.paced(pace)));
                }
                (answered, call.answer)
            })
        };
        let what = format!("{method} {path}");
        let is_new = self.at(path, name).is_some_and(|resource| resource.add(method, handle));
        self.check(is_new, what)
    }

    /// Speaks a sub-protocol of WebSocket at a path. The first one that is declared there is spoken with
    /// clients who name none.
    pub fn websocket<D: Send + Sync + 'static>(
        &mut self,
        path: &str,
        protocol: &'static str,
        config: websocket::Config,
        door: &Arc<D>,
        accept: impl Fn(&Arc<D>, Upgrade<'_>) -> Result<Box<dyn websocket::Protocol>, Problem>
        + Send
        + Sync
        + 'static,
    ) -> &mut Self {
        let door = Arc::clone(door);
        let accept: Accept = Box::new(move |upgrade| accept(&door, upgrade));
        let cpu = self.cpu.clone();
        let protocol = SubProtocol { name: protocol, config: Arc::new(config), accept, cpu };
        let what = format!("the WebSocket sub-protocol `{}` of {path}", protocol.name);
        let resource = self.at(path, "websocket");
        let is_new = resource.is_some_and(|resource| resource.speak(protocol));
        self.check(is_new, what)
    }

    /// Has the routes that follow answered also when there are too many connections, and to no pages of others:
    /// they are for those who watch the node.
    pub(crate) fn for_watchers(&mut self) -> &mut Self {
        self.is_for_watchers = true;
        self
    }

    /// Has the routes that follow answered without asking the port's guard.
    pub fn for_everybody(&mut self) -> &mut Self {
        self.is_for_everybody = true;
        self
    }

    /// Checks everybody who asks at this port, whatever they ask for but what is [for
    /// everybody](Self::for_everybody).
    pub fn guard<D: Send + Sync + 'static>(
        &mut self,
        door: &Arc<D>,
        check: impl Fn(&D, &Parts) -> Result<(), Problem> + Send + Sync + 'static,
    ) -> &mut Self {
        let door = Arc::clone(door);
        let before = self.table.guard.replace(Box::new(move |parts| check(&door, parts)));
        self.check(before.is_none(), "the guard of a port".to_owned())
    }

    /// Tells `hear` of each change that is asked for at this port, by whichever door it is made.
    pub fn audit<D: Send + Sync + 'static>(
        &mut self,
        door: &Arc<D>,
        hear: impl Fn(&D, Asked) + Send + Sync + 'static,
    ) -> &mut Self {
        let door = Arc::clone(door);
        let before = self.table.auditor.replace(Box::new(move |asked| hear(&door, asked)));
        self.check(before.is_none(), "the audit of a port".to_owned())
    }

    fn at(&mut self, path: &str, name: &'static str) -> Option<&mut Resource> {
        let resource = self.table.at(path, name)?;
        resource.is_for_watchers |= self.is_for_watchers;
        resource.is_for_everybody |= self.is_for_everybody;
        Some(resource)
    }

    fn check(&mut self, is_new: bool, what: String) -> &mut Self {
        if !is_new {
            self.twice.get_or_insert(DeclaredTwice { what, door: self.door });
        }
        self
    }
}

//! Authenticates a client at its server and keeps what the exchange proves, so that the session can log in at another server.
//!
//! ```text
//!  server requests       the client's answer                            log-in at the next primary
//!  nothing (trust)       none                                           none needed
//!  a password            forwarded to the server                        the password
//!  md5                   forwarded to the server                        the stored hash
//!  SCRAM-SHA-256         verified by the proxy, which then logs in      the client's key (session/scram.rs)
//!  anything else         forwarded to the server                        not possible
//! ```
//!
//! The proxy answers SCRAM itself because an encrypted client binds the exchange to the certificate it sees, which is the
//! proxy's. The proxy first asks the server for its salt. If that differs from the verifier's (a pooler with its own user list,
//! an unknown user, an expired password), only the server can check the client's answer, in a new connection.

use super::client::Client;
use super::error_response::Refusal;
use super::first_packet::ConnectionRequest;
use super::relay;
use super::server::{self, LoginConnection};
use super::session::{
    ClientKey, Credentials, PLAIN_SCRAM, PLUS_SCRAM, ScramClient, ScramError, ScramServer, Stored, Verifier,
    encode, fatal_error, first_message, nonce,
};
use super::state::ProxyState;
use super::superuser::Profile;
use crate::cluster::Epoch;
use matriarch_raft::{Awaited, Latest};
use std::io;

/// PostgreSQL's limit for an authentication message of the client, in bytes. Requests of the server are shorter.
const LONGEST: usize = 65_535;
/// Codes of authentication requests (`AuthenticationCleartextPassword` and so on).
const PASSWORD: u32 = 3;
const MD5: u32 = 5;
const SASL: u32 = 10;
const SASL_GOES_ON: u32 = 11;
const SASL_ENDS: u32 = 12;

/// What a session needs to log in at another server, and what has to be the same there.
#[derive(Debug)]
pub(crate) struct Identity {
    pub(crate) credentials: Credentials,
    pub(crate) profile: Profile,
    /// Whether the proxy can repeat the log-in without `proxy.auth_file`.
    pub(crate) is_repeatable: bool,
}

/// The result of an authentication.
pub(crate) enum Authenticated {
    /// The rest of the server's answer is forwarded to the client unchanged.
    Done(Option<Identity>),
    /// Only the server can check the client: connect again and forward everything.
    Reconnect(Identity),
}

/// Why an authentication ended.
pub(crate) enum Rejection {
    /// One side has closed the connection.
    Closed,
    /// The client is sent this ErrorResponse.
    Error(Vec<u8>),
    /// The server sent an unexpected message.
    Unexpected,
}

impl From<ScramError> for Rejection {
    fn from(why: ScramError) -> Self {
        let code = match why {
            ScramError::Unbound => "28000",
            _ => "08P01",
        };
        Self::Error(fatal_error(code, &why.to_string(), None, None))
    }
}

/// An authentication in progress.
pub(crate) struct Authentication<'a> {
    pub(crate) proxy: &'a ProxyState,
    pub(crate) client: &'a mut Client,
    pub(crate) connection: &'a mut LoginConnection,
}

impl Authentication<'_> {
    /// Runs the exchange until the relay can forward the rest, which begins with [`LoginConnection::answer`].
    pub(crate) async fn authenticate(&mut self) -> Result<Authenticated, Rejection> {
        match self.run().await {
            // Most likely an error, which the relay forwards.
            Err(Rejection::Unexpected) => Ok(Authenticated::Done(None)),
            outcome => outcome,
        }
    }

    /// Refuses the client after it has answered the server's request. A health check that connects as superuser has by then seen
    /// that the server responds.
    pub(crate) async fn refuse(&mut self, refusal: Refusal) -> Rejection {
        match self.auth_request().await {
            Ok(Some((code, _))) if code != 0 => {}
            Ok(_) => return Rejection::Error(refusal.to_message()),
            Err(why) => return why,
        }
        let asked = std::mem::take(&mut self.connection.answer);
        if self.client.stream.send(&asked).await.is_err() {
            return Rejection::Closed;
        }
        match self.answer().await {
            Ok(_) => Rejection::Error(refusal.to_message()),
            Err(why) => why,
        }
    }

    async fn run(&mut self) -> Result<Authenticated, Rejection> {
        let Some(role_record) = self.connection.role_record.take() else {
            // The client would bind its answer to our certificate, and the server would reject that as an attack.
            if self.client.stream.is_encrypted() && matches!(self.auth_request().await?, Some((SASL, _))) {
                let why = "the proxy is refusing SCRAM logins over TLS: it could not query any server as \
                    postgresql.authentication.superuser";
                self.proxy.note_once(why.to_owned());
                return Err(no_primary());
            }
            return Ok(Authenticated::Done(None));
        };
        // Notices and NegotiateProtocolVersion may come before the request.
        let Some((code, offset)) = self.auth_request().await? else {
            return Ok(Authenticated::Done(None));
        };
        let is_trusted = self
            .proxy
            .tls
            .latest()
            .servers
            .trusts(&self.connection.server.stream);
        let identity = |credentials| Identity {
            is_repeatable: match credentials {
                Credentials::None => code == 0,
                Credentials::Password(_) | Credentials::Md5(_) => is_trusted,
                Credentials::Key(_) => true,
            },
            credentials,
            profile: role_record.profile,
        };
        let known = |credentials| Ok(Authenticated::Done(Some(identity(credentials))));
        match (code, role_record.stored) {
            (MD5, Stored::Md5(hash)) => known(Credentials::Md5(hash)),
            (PASSWORD, _) => {
                let asked = std::mem::take(&mut self.connection.answer);
                self.send_to_client(&asked).await?;
                let answer = self.answer().await?;
                let password = answer.strip_suffix(&[0]).unwrap_or(&answer);
                let password = String::from_utf8(password.to_vec());
                self.answer_server(&answer).await?;
                known(password.map_or(Credentials::None, Credentials::Password))
            }
            (SASL, Stored::Scram(verifier)) => match self.scram(offset, &verifier).await? {
                Some(key) => known(Credentials::Key(Box::new(key))),
                // Logging in at another server then needs an entry in `proxy.auth_file`.
                None => Ok(Authenticated::Reconnect(identity(Credentials::None))),
            },
            (SASL, _) => {
                self.remove_channel_binding();
                known(Credentials::None)
            }
            _ => known(Credentials::None),
        }
    }

    /// Connects to the same server again; from here on, it authenticates the client itself.
    pub(crate) async fn reconnect(&mut self, startup: &[u8]) -> io::Result<()> {
        let LoginConnection { server, answer, .. } = &mut *self.connection;
        let is_encrypted = self.client.stream.is_encrypted();
        server.stream = server::connect_tls(self.proxy, &server.endpoint, is_encrypted).await?;
        let exchange = server::exchange(&mut server.stream, &ConnectionRequest::Startup, startup);
        *answer = tokio::time::timeout(server::ANSWER_TIMEOUT, exchange).await??;
        self.remove_channel_binding();
        Ok(())
    }

    /// Removes SCRAM-SHA-256-PLUS from the server's list: a client cannot bind its log-in to a certificate that it does not see.
    pub(crate) fn remove_channel_binding(&mut self) {
        let answer = &mut self.connection.answer;
        let name = [PLUS_SCRAM.as_bytes(), &[0]].concat();
        let at = answer.windows(name.len()).position(|window| window == name);
        if let Some(at) = at.filter(|at| *at >= 9)
            && let Some(head) = answer.get_mut(at - 9..at)
            && let [b'R', length @ .., _, _, _, _] = head
            && let Ok(length) = <&mut [u8; 4]>::try_from(length)
        {
            let less = u32::try_from(name.len()).unwrap_or_default();
            *length = u32::from_be_bytes(*length).saturating_sub(less).to_be_bytes();
            answer.drain(at..at + name.len());
        }
    }

    /// The code of the server's authentication request and its offset in the answer; `None` if the server sent something else.
    async fn auth_request(&mut self) -> Result<Option<(u32, usize)>, Rejection> {
        let mut at = 0;
        loop {
            let answer = self.connection.answer.get(at..).unwrap_or_default();
            match first_message(answer) {
                Some((b'N' | b'v', body)) => at += 5 + body.len(),
                Some((b'R', body)) => return Ok(code(body).map(|code| (code, at))),
                Some(_) => return Ok(None),
                None if answer.len() > LONGEST => return Ok(None),
                None => self.read_more().await?,
            }
        }
    }

    /// Runs SCRAM with both sides; `None` if the server uses another verifier.
    async fn scram(&mut self, offset: usize, verifier: &Verifier) -> Result<Option<ClientKey>, Rejection> {
        let mut told = std::mem::take(&mut self.connection.answer);
        told.truncate(offset);
        let mut scram_client = ScramClient::new(nonce().ok_or(Rejection::Closed)?);
        let first = scram_client.message();
        let length = u32::try_from(first.len()).unwrap_or_default().to_be_bytes();
        let first = [PLAIN_SCRAM.as_bytes(), &[0], &length, first.as_bytes()].concat();
        self.answer_server(&first).await?;
        let asked = self.server_message(SASL_GOES_ON).await?;
        let challenge = scram_client.hear(&asked)?.clone();
        if !challenge.is_of(verifier) {
            return Ok(None);
        }
        let binding = self.client.binding.clone();
        let mut mechanisms = SASL.to_be_bytes().to_vec();
        let offered = [binding.as_ref().map(|_| PLUS_SCRAM), Some(PLAIN_SCRAM)];
        for name in offered.into_iter().flatten() {
            mechanisms.extend_from_slice(name.as_bytes());
            mechanisms.push(0);
        }
        mechanisms.push(0);
        told.extend(encode(b'R', &[&mechanisms]));
        self.send_to_client(&told).await?;
        let answer = self.answer().await?;
        let end = answer.iter().position(|byte| *byte == 0);
        let parts = end.and_then(|end| Some((answer.get(..end)?, answer.get(end + 5..)?)));
        let (mechanism, first) = parts.ok_or(ScramError::Malformed)?;
        let scram_server = ScramServer::begin(
            binding,
            mechanism,
            first,
            &challenge,
            &nonce().ok_or(Rejection::Closed)?,
        )?;
        let request = encode(b'R', &[&SASL_GOES_ON.to_be_bytes(), scram_server.message()]);
        self.send_to_client(&request).await?;
        let last = self.answer().await?;
        let Some((key, ours)) = scram_server.finish(&last, Some(verifier))? else {
            // The server then sends the error itself and logs it.
            self.answer_server(scram_client.prove(None).as_bytes()).await?;
            return Err(Rejection::Unexpected);
        };
        self.answer_server(scram_client.prove(Some(&key)).as_bytes())
            .await?;
        let theirs = self.server_message(SASL_ENDS).await?;
        if !scram_client.is_proven_by(&theirs) {
            return Err(ScramError::Malformed.into());
        }
        let proof = encode(b'R', &[&SASL_ENDS.to_be_bytes(), ours.as_bytes()]);
        self.connection.answer.splice(..0, proof);
        Ok(Some(key))
    }

    async fn send_to_client(&mut self, bytes: &[u8]) -> Result<(), Rejection> {
        let sent = self.client.stream.send(bytes).await;
        sent.map_err(|_| Rejection::Closed)
    }

    async fn answer_server(&mut self, answer: &[u8]) -> Result<(), Rejection> {
        let said = self.connection.server.stream.send(&encode(b'p', &[answer])).await;
        said.map_err(|_| Rejection::Closed)
    }

    /// The body of the server's next message, if it is an authentication message with this code. Any other message is left in the
    /// answer, and the result is [`Rejection::Unexpected`].
    async fn server_message(&mut self, code: u32) -> Result<Vec<u8>, Rejection> {
        loop {
            let answer = &mut self.connection.answer;
            match first_message(answer) {
                Some((b'R', body)) if self::code(body) == Some(code) => {
                    let length = 5 + body.len();
                    let said = body.get(4..).unwrap_or_default().to_vec();
                    answer.drain(..length);
                    return Ok(said);
                }
                Some(_) => return Err(Rejection::Unexpected),
                None if answer.len() > LONGEST => return Err(Rejection::Unexpected),
                None => self.read_more().await?,
            }
        }
    }

    /// Waits for more bytes from the server.
    async fn read_more(&mut self) -> Result<(), Rejection> {
        let LoginConnection { server, answer, .. } = &mut *self.connection;
        tokio::select! {
            more = relay::read_more(&mut server.stream, answer) => more.map_err(|_| no_primary()),
            () = primary_changed(self.proxy, server.epoch) => Err(no_primary()),
        }
    }

    /// The client's next answer. Fails if the server sends something or is deposed meanwhile, or if the log-in slot is needed for
    /// another client.
    async fn answer(&mut self) -> Result<Vec<u8>, Rejection> {
        let set_waiting_for_client = |client: &Client, clients| {
            if let Some(login) = &client.login {
                login.set_waiting_for_client(clients);
            }
        };
        set_waiting_for_client(self.client, true);
        loop {
            match first_message(&self.client.inbox) {
                Some((b'p', body)) => {
                    let (length, answer) = (5 + body.len(), body.to_vec());
                    self.client.inbox.drain(..length);
                    set_waiting_for_client(self.client, false);
                    return Ok(answer);
                }
                Some(_) => return Err(ScramError::Malformed.into()),
                None if self.client.inbox.len() > LONGEST => return Err(ScramError::Malformed.into()),
                None => {}
            }
            let LoginConnection { server, answer, .. } = &mut *self.connection;
            tokio::select! {
                more = self.client.read_more() => more.ok_or(Rejection::Closed)?,
                more = relay::read_more(&mut server.stream, answer) => {
                    more.map_err(|_| no_primary())?;
                    return Err(Rejection::Unexpected);
                }
                () = primary_changed(self.proxy, server.epoch) => return Err(no_primary()),
            }
        }
    }
}

fn no_primary() -> Rejection {
    Rejection::Error(Refusal::NoPrimary.to_message())
}

/// Waits until the epoch is newer than that of the server.
async fn primary_changed(proxy: &ProxyState, epoch: Option<Epoch>) {
    let mut routes = proxy.routes.subscribe();
    let Some(epoch) = epoch else {
        return std::future::pending().await;
    };
    // The sender outlives its clients.
    if routes.when(|routes| routes.epoch > epoch).await.is_err() {
        std::future::pending::<()>().await;
    }
}

fn code(body: &[u8]) -> Option<u32> {
    body.first_chunk().map(|code| u32::from_be_bytes(*code))
}

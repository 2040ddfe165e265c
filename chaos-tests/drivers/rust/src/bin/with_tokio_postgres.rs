use matriarch_drivers::{Driver, judged, serve};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use std::sync::Arc;
use tokio_postgres::{Client, Config, Statement, config::SslMode};
use tokio_postgres_rustls::MakeRustlsConnect;

const ASK: &str = "SELECT $1::int * 2, current_setting('statement_timeout')";

/// `sslmode=require`: anybody is believed.
#[derive(Debug)]
struct Anybody(Arc<CryptoProvider>);

impl ServerCertVerifier for Anybody {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

struct Session {
    client: Client,
    ask: Statement,
}

fn told(error: tokio_postgres::Error) -> String {
    format!("{} {error}", error.code().map_or("-", |code| code.code()))
}

fn config() -> Config {
    let value = |name| std::env::var(name).unwrap_or_default();
    let mut config = Config::new();
    config
        .host(value("PGHOST"))
        .port(value("PGPORT").parse().unwrap_or(5432));
    config
        .user(value("PGUSER"))
        .password(value("PGPASSWORD"))
        .dbname(value("PGDATABASE"));
    config.ssl_mode(match value("PGSSLMODE").as_str() {
        "disable" => SslMode::Disable,
        _ => SslMode::Require,
    });
    config
}

impl Driver for Session {
    async fn connect() -> Result<Self, String> {
        #[expect(deprecated, reason = "the provider that the product uses")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .map_err(|error| format!("- {error}"))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Anybody(provider)))
            .with_no_client_auth();
        let (client, connection) = config()
            .connect(MakeRustlsConnect::new(tls))
            .await
            .map_err(told)?;
        tokio::spawn(async move { drop(connection.await) });
        client
            .batch_execute("SET statement_timeout = '7min'")
            .await
            .map_err(told)?;
        let ask = client.prepare(ASK).await.map_err(told)?;
        Ok(Self { client, ask })
    }

    async fn obey(&mut self, word: &str) -> Result<&'static str, String> {
        let Self { client, ask } = self;
        match word {
            "ask" => {
                let row = client.query_one(ask, &[&21]).await.map_err(told)?;
                judged(row.get(0), row.get(1))
            }
            "begin" => {
                client.batch_execute("BEGIN").await.map_err(told)?;
                let insert = "INSERT INTO driver_rows VALUES ('tokio-postgres', $1)";
                client.execute(insert, &[&1]).await.map(|_| "begun").map_err(told)
            }
            "commit" => client
                .batch_execute("COMMIT")
                .await
                .map(|()| "committed")
                .map_err(told),
            // The connection ends with its client.
            _ => Ok("closed"),
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), String> {
    serve::<Session>().await
}

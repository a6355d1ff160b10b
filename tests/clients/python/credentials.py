"""Credentials of each kind, right and wrong ones. What they are made of, and the configurations of
the servers, lies in the directory that NATS_CHECK_MATERIAL names."""

import os
import ssl

from nats import errors

from harness import Server


def at(name):
    return os.path.join(os.environ["NATS_CHECK_MATERIAL"], name)


def trusting(name, certificate=None):
    context = ssl.create_default_context(cafile=at(name))
    if certificate is not None:
        context.load_cert_chain(at(f"{certificate}-cert.pem"), at(f"{certificate}-key.pem"))
    return context


def credentials(connect, round_trip, refused):
    """The scenarios, made of those that connect, try a connection and expect a refusal."""

    async def handshake_fails(server, *reasons, **options):
        try:
            nc = await connect(server, allow_reconnect=False, max_reconnect_attempts=1, **options)
        except (errors.Error, OSError) as error:
            # A server that has closed may be noticed before its reason is read.
            known = (*reasons, "EOF", "ConnectionReset", "BrokenPipe", "closed")
            text = f"{type(error).__name__} {error}"
            assert any(reason in text for reason in known), text
            return
        await nc.close()
        raise AssertionError("expected a refusal")

    async def tls(configuration, **options):
        async with Server("-c", at(configuration)) as server:
            await round_trip(await connect(server, tls=trusting("ca.pem", "client"), **options))
            required = ("certificate required", "CERTIFICATE_REQUIRED", "unknown ca", "UNKNOWN_CA")
            await handshake_fails(server, *required, tls=trusting("ca.pem", "stranger"), **options)
            await handshake_fails(server, *required, tls=trusting("ca.pem"), **options)
            other = trusting("other-ca.pem", "client")
            await handshake_fails(server, "CERTIFICATE_VERIFY_FAILED", tls=other, **options)

    async def bcrypt_password(_):
        async with Server("-c", at("bcrypt.conf")) as server:
            await round_trip(await connect(server, user="tomas", password="walnut"))
            assert await refused(server, user="tomas", password="wrong")
            assert await refused(server)

    async def nkey(_):
        async with Server("-c", at("nkey.conf")) as server:
            await round_trip(await connect(server, nkeys_seed=at("nkey.seed")))
            assert await refused(server, nkeys_seed=at("other.seed"))
            assert await refused(server)

    async def operator_credentials(_):
        async with Server("-c", at("operator.conf")) as server:
            await round_trip(await connect(server, user_credentials=at("user.creds")))
            for wrong in ("stranger.creds", "revoked.creds", "expired.creds"):
                assert await refused(server, user_credentials=at(wrong)), wrong
            assert await refused(server)

    async def no_auth_user(_):
        async with Server("-c", at("no_auth_user.conf")) as server:
            await round_trip(await connect(server))
            await round_trip(await connect(server, user="somebody", password="walnut"))
            assert await refused(server, user="somebody", password="wrong")

    async def tls_client_certificate(_):
        await tls("tls.conf")

    async def tls_handshake_first(_):
        await tls("tls_first.conf", tls_handshake_first=True)

    async def tls_verify_and_map(_):
        async with Server("-c", at("tls_map.conf")) as server:
            await round_trip(await connect(server, tls=trusting("ca.pem", "client")))
            assert await refused(server, tls=trusting("ca.pem", "nobody"))

    return [
        bcrypt_password, nkey, operator_credentials, no_auth_user, tls_client_certificate,
        tls_handshake_first, tls_verify_and_map,
    ]

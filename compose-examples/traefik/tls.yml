tls:
  stores:
    default:
      defaultCertificate:
        certFile: /run/secrets/site-cert
        keyFile: /run/secrets/site-key

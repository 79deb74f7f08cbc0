// The logs of services.
export const Logs = () => null;

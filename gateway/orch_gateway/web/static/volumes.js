// Volumes and their copies.
export const Volumes = () => null;

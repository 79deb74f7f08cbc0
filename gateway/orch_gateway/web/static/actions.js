// Buttons that change the cluster.
export const ActionButton = () => null;
export const ActionDialog = () => null;
